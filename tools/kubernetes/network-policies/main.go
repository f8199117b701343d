// Enforces the NetworkPolicies of the local cluster with kube-network-policies, until its standard input is closed.
// That also happens when the test that started it is killed, so no firewall rule stays behind.
//
// Usage: network-policies KUBECONFIG
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"

	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"sigs.k8s.io/kube-network-policies/pkg/networkpolicy"
)

const queue = 100

// The controller decides on each packet in its queue. Its own nftables rules to fill the queue need a kernel with
// CONFIG_NFT_QUEUE, and miss connections to this machine, where the API server and the tests' databases run. So these
// iptables rules queue the first packet of every connection that a pod opens. With --queue-bypass they block nothing
// after a crash of this program.
var addRules = fmt.Sprintf(`*mangle
:MIZUYA-POLICIES - [0:0]
-A MIZUYA-POLICIES -i mizuya-n+ -m conntrack --ctstate NEW -j NFQUEUE --queue-num %d --queue-bypass
-A FORWARD -j MIZUYA-POLICIES
-A INPUT -j MIZUYA-POLICIES
COMMIT
`, queue)

const removeRules = `*mangle
-D FORWARD -j MIZUYA-POLICIES
-D INPUT -j MIZUYA-POLICIES
-F MIZUYA-POLICIES
-X MIZUYA-POLICIES
COMMIT
`

func main() {
	if err := run(os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

func run(kubeconfig string) error {
	// The reader of the log may end first.
	signal.Ignore(syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		stop()
	}()

	config, err := clientcmd.BuildConfigFromFlags("", kubeconfig)
	if err != nil {
		return err
	}
	client, err := kubernetes.NewForConfig(config)
	if err != nil {
		return err
	}
	factory := informers.NewSharedInformerFactory(client, 0)
	// No pod has this node name, so the controller's own rules match no packet.
	options := networkpolicy.Config{QueueID: queue, NodeName: "none"}
	controller, err := networkpolicy.NewController(client, factory.Networking().V1().NetworkPolicies(),
		factory.Core().V1().Namespaces(), factory.Core().V1().Pods(), nil, nil, nil, nil, options)
	if err != nil {
		return err
	}

	// Only an earlier run that crashed has left any.
	_ = changeFirewall(removeRules)
	if err := changeFirewall(addRules); err != nil {
		return err
	}
	factory.Start(ctx.Done())
	// Removes its own nftables table when it returns.
	err = controller.Run(ctx)
	return errors.Join(err, changeFirewall(removeRules))
}

func changeFirewall(script string) error {
	command := exec.Command("iptables-restore", "--noflush", "--wait")
	command.Stdin = strings.NewReader(script)
	if output, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("iptables-restore: %w: %s", err, output)
	}
	return nil
}
