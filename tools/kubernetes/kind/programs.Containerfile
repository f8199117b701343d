# A program, or an archive of files, alone: the image that kubeadm runs one of Kubernetes' parts from.
FROM scratch
ENV PATH=/:/usr/local/bin:/usr/sbin
ADD * /
