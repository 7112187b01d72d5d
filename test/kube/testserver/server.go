// Package testserver replaces k8s.io/apiserver/pkg/storage/etcd3/testserver. It has the same two functions, but starts the server
// under test instead of an embedded etcd. So upstream's tests can run on any server.
package testserver

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// NewTestConfig returns etcd's defaults. RunEtcd chooses the ports and the data directory.
func NewTestConfig(testing.TB) *embed.Config { return embed.NewConfig() }

// T is Kubernetes 1.38's name for the first parameter of RunEtcd.
type T = testing.TB

// RunEtcd starts an empty server for the duration of the test, and returns a client that records requests.
// Kubernetes 1.37 passes a configuration or nil. Kubernetes 1.38 passes functions that change the default.
func RunEtcd(t T, settings ...any) *kubernetes.Client {
	t.Helper()
	cfg := NewTestConfig(t)
	for _, setting := range settings {
		switch setting := setting.(type) {
		case nil:
		case *embed.Config:
			cfg = cmp.Or(setting, cfg)
		case func(*embed.Config):
			setting(cfg)
		default:
			t.Fatalf("RunEtcd does not know a setting of the type %T", setting)
		}
	}
	s := storage.Run(t, launch.Options{Flags: flags(cfg), Secure: !cfg.ClientTLSInfo.Empty(), StopAtEnd: true})
	return connect(t, s, cfg)
}

// flags converts cfg to command-line flags. It handles only the settings that upstream's tests use.
func flags(cfg *embed.Config) []string {
	var f []string
	if cfg.WatchProgressNotifyInterval != 0 {
		f = append(f, "--watch-progress-notify-interval="+cfg.WatchProgressNotifyInterval.String())
	}
	if cfg.QuotaBackendBytes != 0 {
		f = append(f, fmt.Sprintf("--quota-backend-bytes=%d", cfg.QuotaBackendBytes))
	}
	if tls := cfg.ClientTLSInfo; !tls.Empty() {
		f = append(f, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	return f
}

func connect(t testing.TB, s *launch.Server, cfg *embed.Config) *kubernetes.Client {
	t.Helper()
	tls, err := cfg.ClientTLSInfo.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   []string{s.URL()},
		DialTimeout: 10 * time.Second,
		TLS:         tls,
		Logger:      zap.NewNop(),
	})
	if err != nil {
		t.Fatal(err)
	}
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, lists)
	client.Kubernetes = lists
	return client
}
