package envtest

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	ctrlzap "sigs.k8s.io/controller-runtime/pkg/log/zap"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/process"
)

// TestControllerInMemory tests the controller with Keelson as envtest's etcd.
// Keelson must log that its data is in memory, write no file, and be empty after a restart.
func TestControllerInMemory(t *testing.T) {
	ctrl.SetLogger(ctrlzap.New())
	bin, err := launch.BinDir()
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("TEST_ASSET_KUBE_APISERVER", filepath.Join(bin, "kube-apiserver"))
	t.Setenv("TEST_ASSET_ETCD", filepath.Join(bin, "keelson"))
	t.Setenv("KEELSON_DATASTORE", "memory:")

	// The server uses dir as its data directory, its working directory and its TMPDIR. So checking dir is enough to find any file that
	// the server writes to these places.
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("TMPDIR", dir)
	storeLog, apiLog := logFile(t, "keelson.log"), logFile(t, "kube-apiserver.log")
	store := &envtest.Etcd{DataDir: dir, Err: storeLog}
	e := NewEnvironment()
	e.ControlPlane.Etcd = store
	e.ControlPlane.APIServer.CertDir, e.ControlPlane.APIServer.Err = t.TempDir(), apiLog
	api, err := e.Start()
	if err != nil {
		t.Fatal(err)
	}
	stopAtEnd(t, e.Stop)
	if err := Exercise(t.Context(), api); err != nil {
		t.Fatal(err)
	}

	if log, err := os.ReadFile(storeLog.Name()); err != nil || !strings.Contains(string(log), "all data is in memory") {
		t.Errorf("the log does not say that the data are in memory (error: %v)", err)
	}
	if n := countKeys(t, store, "/registry/secrets/"); n != 1 {
		t.Errorf("the store has %d secrets, want 1", n)
	}
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	files = slices.DeleteFunc(files, func(f string) bool { return f == e.WebhookInstallOptions.LocalServingCertDir }) // envtest creates this directory
	if err != nil || len(files) != 0 {
		t.Errorf("the server's directory has %v, %v, want nothing", files, err)
	}
	if err := e.Stop(); err != nil {
		t.Fatal(err)
	}
	again := &envtest.Etcd{DataDir: dir, Err: storeLog, StartTimeout: waitTimeout, StopTimeout: waitTimeout}
	if err := again.Start(); err != nil {
		t.Fatal(err)
	}
	stopAtEnd(t, again.Stop)
	if n := countKeys(t, again, ""); n != 0 {
		t.Errorf("%d keys survived a restart, want none", n)
	}
}

func stopAtEnd(t *testing.T, stop func() error) {
	t.Cleanup(func() {
		if err := stop(); err != nil {
			t.Error(err)
		}
	})
}

// logFile creates a log file. If the test fails, the file's last lines are printed.
func logFile(t *testing.T, name string) *os.File {
	t.Helper()
	f, err := os.Create(filepath.Join(t.TempDir(), name))
	if err != nil {
		t.Fatal(err)
	}
	stopAtEnd(t, f.Close)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(process.Tail(f.Name(), 40))
		}
	})
	return f
}

func countKeys(t *testing.T, store *envtest.Etcd, prefix string) int64 {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{store.URL.String()}, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	resp, err := c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		t.Fatal(err)
	}
	return resp.Count
}
