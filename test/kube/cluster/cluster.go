package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
	nodefast "sigs.k8s.io/kwok/kustomize/stage/node/fast"
	nodeheartbeat "sigs.k8s.io/kwok/kustomize/stage/node/heartbeat"
	podfast "sigs.k8s.io/kwok/kustomize/stage/pod/fast"

	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kube/process"
)

const (
	apiserverTimeout = 3 * time.Minute
	stopTimeout      = 30 * time.Second
	startTries       = 5

	serviceRange = "10.96.0.0/16"
	podRange     = "10.244.0.0/16"
	// nodeGrace is how long Kubernetes waits for a node's heartbeat before it considers the node lost. The time is long because nodes are
	// not under test, and because kwok's heartbeats can have long gaps. kwok waits 20 to 25 seconds before each heartbeat.
	// That wait starts again when kwok restarts, and a failed heartbeat is not retried.
	nodeGrace = 10 * time.Minute
	// advertised is kube-apiserver's --advertise-address. It must not be a loopback address, because it becomes the endpoint
	// of the service "kubernetes". 192.0.2.1 is reserved for documentation (RFC 5737), and nothing connects to it.
	advertised = "192.0.2.1"
)

var firstServiceIP = net.IPv4(10, 96, 0, 1)

// Options configure a control plane.
type Options struct {
	// BinDir is where the programs are.
	BinDir string
	// Dir is the directory for certificates, kubeconfigs and logs. It must exist.
	Dir string
	// StorageEndpoint is the storage server's client URL, or a comma-separated list of such URLs.
	StorageEndpoint string
	// StorageCA, StorageCert and StorageKey are kube-apiserver's TLS files for an https StorageEndpoint.
	StorageCA, StorageCert, StorageKey string
	// EventTTL is how long events live; 0 is kube-apiserver's default.
	EventTTL time.Duration
	// CompactionInterval is how often kube-apiserver compacts; 0 is its default.
	CompactionInterval time.Duration
	// Flags are added to kube-apiserver's command line. They override the other options.
	Flags []string
	// Rate limits the requests per second of each controller and of the scheduler; 0 keeps their defaults.
	Rate int
	// ControllerFlags are added to the command lines of kube-controller-manager and kube-scheduler.
	ControllerFlags []string
	// NoKwok makes StartControllers leave out kwok, for a control plane without nodes.
	NoKwok bool
	// Detached lets the processes outlive their parent.
	Detached bool
}

// Cluster is a running control plane.
type Cluster struct {
	options   Options
	authority *authority
	port      int
	processes []*child.Process // in the order of their start, kube-apiserver first
}

// Start starts kube-apiserver on a free port of loopback and returns when kube-apiserver is ready.
func Start(ctx context.Context, o Options) (*Cluster, error) {
	a, err := newAuthority()
	if err != nil {
		return nil, fmt.Errorf("start the control plane: %w", err)
	}
	c := &Cluster{options: o, authority: a}
	for try := 1; ; try++ {
		err := c.startAPIServer(ctx)
		if err == nil {
			return c, nil
		}
		taken := c.lastLogContains("address already in use")
		c.Stop()
		if try == startTries || !taken {
			return nil, fmt.Errorf("start the control plane: %w", err)
		}
	}
}

func (c *Cluster) startAPIServer(ctx context.Context) error {
	port, err := ports.Free()
	if err != nil {
		return err
	}
	c.port = port
	if err := c.writeServerFiles(); err != nil {
		return err
	}
	if err := c.writeKubeconfig("admin", "kubernetes-admin", "system:masters"); err != nil {
		return err
	}
	p, err := c.run("kube-apiserver", c.apiserverArguments()...)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, apiserverTimeout)
	defer cancel()
	config, err := c.Config()
	if err != nil {
		return err
	}
	client, err := kubernetes.NewForConfig(config)
	if err != nil {
		return err
	}
	return p.Await(ctx, "/readyz of kube-apiserver", func(ctx context.Context) error {
		return client.RESTClient().Get().AbsPath("/readyz").Do(ctx).Error()
	})
}

func (c *Cluster) apiserverArguments() []string {
	arguments := []string{
		"--etcd-servers=" + c.options.StorageEndpoint,
		"--bind-address=127.0.0.1",
		fmt.Sprintf("--secure-port=%d", c.port),
		"--advertise-address=" + advertised,
		"--service-cluster-ip-range=" + serviceRange,
		"--cert-dir=" + c.options.Dir,
		"--tls-cert-file=" + c.file("apiserver.crt"),
		"--tls-private-key-file=" + c.file("apiserver.key"),
		"--client-ca-file=" + c.file("ca.crt"),
		"--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file=" + c.file("service-accounts.key"),
		"--service-account-signing-key-file=" + c.file("service-accounts.key"),
		"--authorization-mode=Node,RBAC",
	}
	if c.options.StorageCA != "" {
		arguments = append(arguments, "--etcd-cafile="+c.options.StorageCA, "--etcd-certfile="+c.options.StorageCert, "--etcd-keyfile="+c.options.StorageKey)
	}
	if c.options.EventTTL != 0 {
		arguments = append(arguments, "--event-ttl="+c.options.EventTTL.String())
	}
	if c.options.CompactionInterval != 0 {
		arguments = append(arguments, "--etcd-compaction-interval="+c.options.CompactionInterval.String())
	}
	return append(arguments, c.options.Flags...)
}

// StartControllers starts kube-controller-manager, kube-scheduler and kwok.
func (c *Cluster) StartControllers() error {
	users := map[string][]string{ // each component's user, followed by its groups
		"kube-controller-manager": {"system:kube-controller-manager"},
		"kube-scheduler":          {"system:kube-scheduler"},
		"kwok":                    {"kwok", "system:masters"},
	}
	for name, user := range users {
		if err := c.writeKubeconfig(name, user[0], user[1:]...); err != nil {
			return fmt.Errorf("start the controllers: %w", err)
		}
	}
	for _, command := range [][]string{
		{"kube-controller-manager",
			"--secure-port=0",
			"--kubeconfig=" + c.Kubeconfig("kube-controller-manager"),
			"--use-service-account-credentials",
			"--service-account-private-key-file=" + c.file("service-accounts.key"),
			"--root-ca-file=" + c.file("ca.crt"),
			"--node-monitor-grace-period=" + nodeGrace.String()},
		{"kube-scheduler",
			"--secure-port=0",
			"--kubeconfig=" + c.Kubeconfig("kube-scheduler")},
	} {
		if rate := c.options.Rate; rate != 0 {
			command = append(command, fmt.Sprintf("--kube-api-qps=%d", rate), fmt.Sprintf("--kube-api-burst=%d", 2*rate))
		}
		if _, err := c.run(command[0], append(command[1:], c.options.ControllerFlags...)...); err != nil {
			return fmt.Errorf("start the controllers: %w", err)
		}
	}
	if c.options.NoKwok {
		return nil
	}
	return c.startKwok()
}

// KillControllers ends the processes of StartControllers as kill -9 does.
func (c *Cluster) KillControllers() {
	for _, p := range c.processes[1:] {
		p.Kill()
	}
	c.processes = c.processes[:1]
}

// Kill ends all components as kill -9 does.
func (c *Cluster) Kill() {
	for _, p := range c.processes {
		p.Kill()
	}
	c.processes = nil
}

func (c *Cluster) startKwok() error {
	if err := os.WriteFile(c.file("stages.yaml"), stages(), 0o644); err != nil {
		return fmt.Errorf("start kwok: %w", err)
	}
	// Turn node leases off to avoid a race in kwok. With leases, kwok lists a node's pods right after it takes the node's lease.
	// If kwok's own watch has not reported the lease by then, kwok skips those pods and never processes them.
	_, err := c.run("kwok",
		"--config="+c.file("stages.yaml"),
		"--kubeconfig="+c.Kubeconfig("kwok"),
		"--manage-all-nodes",
		"--cidr="+podRange,
		"--node-lease-duration-seconds=0")
	return err
}

// RestartKwok restarts kwok, so that it processes all pending objects again. This is needed after a storage outage: unlike a kubelet,
// kwok does not retry a request that failed with an internal error.
func (c *Cluster) RestartKwok() error {
	for i, p := range c.processes {
		if p.Program() == "kwok" {
			p.Kill()
			c.processes = slices.Delete(c.processes, i, i+1)
			return c.startKwok()
		}
	}
	return errors.New("restart kwok: it was never started")
}

// stages returns kwok's configuration: it simulates a kubelet that finishes every step immediately.
func stages() []byte {
	return []byte(strings.Join([]string{
		nodefast.DefaultNodeInit,
		nodeheartbeat.DefaultNodeHeartbeat,
		podfast.DefaultPodReady,
		podfast.DefaultPodComplete,
		podfast.DefaultPodDelete,
	}, "\n---\n"))
}

func (c *Cluster) run(name string, arguments ...string) (*child.Process, error) {
	cmd := exec.Command(filepath.Join(c.options.BinDir, name), arguments...)
	p, err := child.Start(cmd, child.Options{Log: c.file(name + ".log"), OwnGroup: true, Detached: c.options.Detached})
	if err != nil {
		return nil, err
	}
	c.processes = append(c.processes, p)
	return p, nil
}

// writeServerFiles writes kube-apiserver's certificates and keys.
func (c *Cluster) writeServerFiles() error {
	server, err := c.authority.server()
	if err != nil {
		return err
	}
	for name, content := range map[string][]byte{
		"ca.crt":        c.authority.pem(),
		"apiserver.crt": server.certificate,
		"apiserver.key": server.key,
	} {
		if err := os.WriteFile(c.file(name), content, 0o600); err != nil {
			return err
		}
	}
	return ensureKey(c.file("service-accounts.key"))
}

// Kubeconfig returns the path of the kubeconfig for "admin" or for a component.
func (c *Cluster) Kubeconfig(name string) string { return c.file(name + ".kubeconfig") }

// Config returns the client configuration of the administrator, without a limit on the rate of requests.
func (c *Cluster) Config() (*rest.Config, error) {
	config, err := clientcmd.BuildConfigFromFlags("", c.Kubeconfig("admin"))
	if err != nil {
		return nil, err
	}
	config.QPS = -1
	return config, nil
}

// PIDs returns the process ids of the components by name.
func (c *Cluster) PIDs() map[string]int {
	pids := map[string]int{}
	for _, p := range c.processes {
		pids[p.Program()] = p.Pid()
	}
	return pids
}

// Running reports for each component whether it still runs.
func (c *Cluster) Running() map[string]bool {
	running := map[string]bool{}
	for _, p := range c.processes {
		running[p.Program()] = p.Running()
	}
	return running
}

// Exited returns an error that names the components that have exited, or nil if all are running.
func (c *Cluster) Exited() error {
	var errs []error
	for _, p := range c.processes {
		errs = append(errs, p.Err())
	}
	return errors.Join(errs...)
}

// Stop stops the components in reverse start order.
func (c *Cluster) Stop() {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	for len(c.processes) > 0 {
		last := len(c.processes) - 1
		_ = c.processes[last].Stop(ctx) // ignore the error: these tests do not check how a component stops
		c.processes = c.processes[:last]
	}
}

// Tails returns the last lines of every component's log.
func (c *Cluster) Tails(lines int) string {
	var b strings.Builder
	for _, p := range c.processes {
		b.WriteString(process.Tail(p.LogFile(), lines))
	}
	return b.String()
}

func (c *Cluster) lastLogContains(text string) bool {
	if len(c.processes) == 0 {
		return false
	}
	return strings.Contains(c.processes[len(c.processes)-1].Output(), text)
}

func (c *Cluster) file(name string) string { return filepath.Join(c.options.Dir, name) }
