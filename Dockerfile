# Builds either image from source, for linux/amd64 or linux/arm64. Needs BuildKit (the default since Docker 23) or Podman.
#
#   docker build --target node --tag mizuya/node .
#   docker build --target operator --tag mizuya/operator --platform linux/arm64 .

# Any Debian or Ubuntu image with a C compiler, rustup, and at least the `rust-version` of Cargo.toml.
ARG BUILDER=rust:1.100-slim-bookworm

# Cross-compiles, because the compiler is many times slower under emulation.
FROM --platform=$BUILDPLATFORM $BUILDER AS builder
# No default value, which would override --platform.
ARG TARGETARCH
WORKDIR /source
COPY . .
# One step builds both binaries, so the second image comes from the layer cache. The target folder is not a cache mount:
# cargo compares modification times, and would link stale code when it is given another checkout.
RUN binaries=$(scripts/build-for "$TARGETARCH" --release --package mizuya-node --package mizuya-operator)/release \
    && mv "$binaries/mizuya-node" "$binaries/mizuya-operator" / \
    && rm -rf target \
    && mkdir /empty

# `make images` and `make release` also use the two stages below, through scripts/image-stage.

FROM scratch AS operator
COPY --from=builder /mizuya-operator /mizuya-operator
USER 65532:65532
ENTRYPOINT ["/mizuya-operator"]

FROM scratch AS node
COPY --from=builder /mizuya-node /mizuya-node
# A new volume inherits its folder's owner. WORKDIR would not do: Podman 4 leaves its folder out of the image.
COPY --from=builder --chown=65532:65532 /empty /secrets
COPY --from=builder --chown=65532:65532 /empty /data
USER 65532:65532
WORKDIR /data
# As in Redis' image: no client of a container arrives on its loopback interface, and Docker publishes no port unasked.
ENV MIZUYA_PROTECTED_MODE=no
ENTRYPOINT ["/mizuya-node"]
