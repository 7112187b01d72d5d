package guide

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// TestStart runs the sh blocks of docs/start.md in one shell, without a pause between them. It changes only the port.
func TestStart(t *testing.T) {
	const bothKeys = "/shop/colour\ngreen\n/shop/size\nlarge\n$"
	want := []string{ // what each block prints
		`All is well\.\n$`,
		`(?m)^ *2 .* created +/shop/colour\n *3 .* created +/shop/size\n *4 .* deleted `,
		bothKeys,
		`(?m)^proved: `,
		bothKeys,
		`^$`,
	}
	all := blocks(t, root+"/docs/start.md")
	if len(all) != len(want) {
		t.Fatalf("the page has %d blocks to run, want %d", len(all), len(want))
	}
	bin := filepath.Dir(launch.Binary(t, "keelson"))
	const separator = "end-of-block\n"
	script := "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT\n"
	for i, b := range all {
		if i == len(all)-1 {
			script += `curl --silent --fail --output "$TMPDIR/metrics" http://127.0.0.1:2379/metrics` + "\n"
		}
		script += b.script + "echo " + separator
	}
	dir, address := t.TempDir(), ports.Address(t)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-euc", strings.ReplaceAll(script, "127.0.0.1:2379", address))
	cmd.Env = []string{
		"PATH=" + bin + ":" + os.Getenv("PATH"), "TMPDIR=" + dir, "ETCDCTL_ENDPOINTS=" + address,
		"ETCD_LISTEN_CLIENT_URLS=http://" + address, "ETCD_ADVERTISE_CLIENT_URLS=http://" + address,
	}
	// Send a signal that the shell can catch, so that its trap stops the server.
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("script: %v\n%s", err, out)
	}
	for i, got := range strings.Split(string(out), separator)[:len(all)] {
		if !regexp.MustCompile(want[i]).MatchString(got) {
			t.Errorf("%s: nothing like %q in\n%s", all[i].heading, want[i], got)
		}
	}
	checkMetricsPage(t, read(t, filepath.Join(dir, "metrics")))
}

// checkMetricsPage checks that the reference has each of Keelson's own metrics in a scrape, with its help.
func checkMetricsPage(t *testing.T, scrape string) {
	t.Helper()
	reference := read(t, root+"/docs/every-day/monitoring.md")
	helps := regexp.MustCompile(`(?m)^# HELP (keelson_\w+) (.*)$`).FindAllStringSubmatch(scrape, -1)
	if len(helps) < 20 {
		t.Errorf("the server has only %d metrics of its own", len(helps))
	}
	for _, m := range helps {
		if !strings.Contains(reference, "| `"+m[1]+"` | "+m[2]+" |") {
			t.Errorf("docs/every-day/monitoring.md lacks %s, or has another help", m[1])
		}
	}
}
