// Package otlp_test follows a trace from a real kube-apiserver through keelson into the OpenTelemetry Collector's own receiver.
// make test-tracing builds the programs.
package otlp_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/component/componenttest"
	"go.opentelemetry.io/collector/confmap"
	"go.opentelemetry.io/collector/consumer"
	"go.opentelemetry.io/collector/pdata/ptrace"
	"go.opentelemetry.io/collector/receiver"
	"go.opentelemetry.io/collector/receiver/otlpreceiver"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

type span struct{ trace, id, parent, name string }

// collector keeps what the receiver passes on. A span's name begins with its service, as in "etcd:put".
type collector struct {
	address string
	mu      sync.Mutex
	spans   []span
}

func startCollector(t *testing.T) *collector {
	c := &collector{address: ports.Address(t)}
	factory := otlpreceiver.NewFactory()
	config := factory.CreateDefaultConfig()
	assert.OK(t, confmap.NewFromStringMap(map[string]any{"protocols::grpc::endpoint": c.address}).Unmarshal(config))
	next, err := consumer.NewTraces(c.consume)
	assert.OK(t, err)
	settings := receiver.Settings{ID: component.NewID(factory.Type()), TelemetrySettings: componenttest.NewNopTelemetrySettings()}
	r, err := factory.CreateTraces(t.Context(), settings, config, next)
	assert.OK(t, err)
	assert.OK(t, r.Start(t.Context(), componenttest.NewNopHost()))
	t.Cleanup(func() { assert.OK(t, r.Shutdown(context.Background())) })
	return c
}

func (c *collector) consume(_ context.Context, traces ptrace.Traces) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, resource := range traces.ResourceSpans().All() {
		service, _ := resource.Resource().Attributes().Get("service.name")
		for _, scope := range resource.ScopeSpans().All() {
			for _, s := range scope.Spans().All() {
				c.spans = append(c.spans, span{s.TraceID().String(), s.SpanID().String(), s.ParentSpanID().String(), service.AsString() + ":" + s.Name()})
			}
		}
	}
	return nil
}

// paths returns a line for each descendant of a span, with the names on the way to it.
func (c *collector) paths(trace, parent string) (paths []string) {
	c.mu.Lock()
	spans := slices.Clone(c.spans)
	c.mu.Unlock()
	for _, s := range spans {
		if s.trace == trace && s.parent == parent {
			paths = append(paths, s.name)
			for _, below := range c.paths(trace, s.id) {
				paths = append(paths, s.name+" > "+below)
			}
		}
	}
	return paths
}

// quickExport makes a program send its spans without the usual delay.
var quickExport = []string{"OTEL_BSP_SCHEDULE_DELAY=50"}

// waitTimeout limits each wait. A kube-apiserver starts slowly on a busy machine.
const waitTimeout = 3 * time.Minute

// startAPIServer returns a kube-apiserver and its URL. It samples only the requests of its administrator that ask for it.
func startAPIServer(t *testing.T, etcd string, c *collector) (*child.Process, string) {
	dir := t.TempDir()
	file := func(name, content string) string {
		path := filepath.Join(dir, name)
		assert.OK(t, os.WriteFile(path, []byte(content), 0o600))
		return path
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	assert.OK(t, err)
	der, err := x509.MarshalECPrivateKey(key)
	assert.OK(t, err)
	keyFile := file("key", string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der})))
	address := ports.Address(t)
	host, port, err := net.SplitHostPort(address)
	assert.OK(t, err)
	cmd := exec.Command(launch.Binary(t, "kube-apiserver"), "--etcd-servers="+etcd, "--cert-dir="+dir, "--bind-address="+host, "--advertise-address="+host,
		"--secure-port="+port, "--permit-address-sharing", "--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.0.0.0/24",
		"--service-account-issuer=test", "--service-account-key-file="+keyFile, "--service-account-signing-key-file="+keyFile,
		"--token-auth-file="+file("tokens", "token,admin,1,system:masters\n"),
		"--tracing-config-file="+file("tracing", "apiVersion: apiserver.config.k8s.io/v1\nkind: TracingConfiguration\nendpoint: "+c.address+"\n"))
	cmd.Env = quickExport
	return child.Run(t, cmd), "https://" + address
}

func TestKubeAPIServer(t *testing.T) {
	c := startCollector(t)
	server := launch.Run(t, launch.Options{
		Wrapper: append([]string{"env", "-i"}, quickExport...), // the caller's OTEL_ variables must not apply
		Flags:   []string{"--enable-distributed-tracing", "--distributed-tracing-address=" + c.address},
	})
	apiserver, api := startAPIServer(t, server.URL(), c)

	const trace, parent = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}} // the certificate is self-signed
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	assert.OK(t, apiserver.Await(ctx, "a new namespace", func(ctx context.Context) error {
		req, err := http.NewRequestWithContext(ctx, "POST", api+"/api/v1/namespaces", strings.NewReader(`{"metadata":{"generateName":"traced-"}}`))
		assert.OK(t, err)
		req.Header = http.Header{
			"Authorization": {"Bearer token"}, "Content-Type": {"application/json"}, "Traceparent": {"00-" + trace + "-" + parent + "-01"},
		}
		resp, err := client.Do(req)
		if err != nil {
			return err
		}
		if resp.Body.Close(); resp.StatusCode != http.StatusCreated {
			return fmt.Errorf("create a namespace: %s", resp.Status)
		}
		return nil
	}))
	for _, step := range []string{"wait", "evaluate", "commit", "sync", "publish"} {
		want := "apiserver:etcdserverpb.KV/Txn > etcd:etcdserverpb.KV/Txn > etcd:txn > etcd:" + step
		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		assert.OK(t, apiserver.Await(ctx, "a span", func(context.Context) error {
			paths := c.paths(trace, parent)
			if i := slices.IndexFunc(paths, func(p string) bool { return strings.HasSuffix(p, want) }); i >= 0 {
				t.Log(paths[i])
				return nil
			}
			return fmt.Errorf("the trace lacks %s:\n%s", want, strings.Join(paths, "\n"))
		}))
	}
}
