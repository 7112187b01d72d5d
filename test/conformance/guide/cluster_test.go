package guide

import (
	"context"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// TestCluster runs the code block of docs/advanced/by-hand.md that starts three members on one machine. All three must serve.
func TestCluster(t *testing.T) {
	bin := filepath.Dir(launch.Binary(t, "keelson"))
	all := blocks(t, "../../../docs/advanced/by-hand.md")
	if len(all) != 1 {
		t.Fatalf("the page has %d blocks to run, want 1", len(all))
	}
	port := func() string {
		_, port, err := net.SplitHostPort(ports.Address(t))
		if err != nil {
			t.Fatal(err)
		}
		return port
	}
	const check = `
for i in 1 2 3; do
  until curl --silent --fail --output /dev/null http://127.0.0.$i:2379/readyz; do sleep 0.1; done
  etcdctl --endpoints http://127.0.0.$i:2379 put member s$i
done
etcdctl --endpoints http://127.0.0.1:2379 get member --print-value-only
`
	dir := t.TempDir()
	local := strings.NewReplacer("/tmp/keelson", dir, ":2379", ":"+port(), ":2380", ":"+port())
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-euc", "trap 'kill $(jobs -p); wait' EXIT\n"+local.Replace(all[0].script+check))
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	// Send a signal that the shell can catch, so that its trap stops the members.
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	out, err := cmd.CombinedOutput()
	if err != nil || string(out) != "OK\nOK\nOK\ns3\n" {
		t.Errorf("script: error %v, want three lines OK and then s3; output:\n%s", err, out)
		logs, _ := filepath.Glob(filepath.Join(dir, "*.log"))
		for _, path := range logs {
			text, _ := os.ReadFile(path)
			t.Logf("%s:\n%s", filepath.Base(path), text)
		}
	}
}
