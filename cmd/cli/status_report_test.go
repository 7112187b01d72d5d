package cli

import (
	"archive/tar"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// bugReportOf writes a report, and returns its unpacked files by their last names. Files of one name are joined.
func bugReportOf(t *testing.T, args ...string) map[string]string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "r.tar.gz")
	out := run(t, nil, append([]string{"status", "--dial-timeout=1m", "--report", name}, args...)...)
	if info, err := os.Stat(name); err != nil || info.Mode() != 0o600 {
		t.Fatalf("%v, %v after %+v", info, err, out)
	}
	unzip := func(r io.Reader) io.Reader { return nt.Must[*gzip.Reader](t)(gzip.NewReader(r)) }
	files := map[string]string{"stderr": out.stderr}
	for archive := tar.NewReader(unzip(strings.NewReader(string(contents(t, name))))); ; {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return files
		} else if err != nil {
			t.Fatal(err)
		}
		var r io.Reader = archive
		if path.Ext(h.Name) == ".pprof" {
			r = unzip(r)
		}
		content := nt.Must[[]byte](t)(io.ReadAll(r))
		if path.Ext(h.Name) == ".json" && !json.Valid(content) {
			t.Errorf("%s is not JSON: %s", h.Name, content)
		}
		files[path.Base(h.Name)] += string(content)
	}
}

func wantInReport(t *testing.T, files, want map[string]string) {
	t.Helper()
	for name, text := range want {
		if !strings.Contains(files[name], text) {
			t.Errorf("%s lacks %q: %.2000q\n%s", name, text, files[name], files["stderr"])
		}
	}
}

func TestReportHasNoSecrets(t *testing.T) {
	t.Setenv("PGPASSWORD", "PLANTED")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "PLANTED")
	address := nt.ServeNode(t, "--listen-peer-urls="+nt.FreeURL(t), "--initial-cluster-token=PLANTED", "--discovery-password=PLANTED",
		"--discovery-user=u:PLANTED", "--discovery-key=PLANTED", "--distributed-tracing-address=u:PLANTED@127.0.0.1:1",
		"--advertise-client-urls=http://u:PLANTED@127.0.0.1:1", "--cors=http://127.0.0.1:1?t=PLANTED")
	environ := endpointEnviron(address)
	mustRun(t, environ, "put /a/b PLANTED")
	nt.Users(t, address, "alice")
	if _, err := nt.ClientAs(t, "root", address).UserChangePassword(nt.Patient(t), "root", "PLANTED"); err != nil {
		t.Fatal(err)
	}
	files := bugReportOf(t, "--endpoints="+address, "--user=root:PLANTED")
	wantInReport(t, files, map[string]string{
		"flags.txt": "--enable-pprof=false", "version.txt": "go1.", "metrics.txt": "go_goroutines", "goroutines.txt": "sqllog",
		"cpu.pprof": "nanoseconds", "status.json": "no_backup", "overview.json": "no_backup", "report.json": `"format": 1`,
	})
	for name, content := range files {
		if i := strings.Index(content, "PLANTED"); i >= 0 {
			t.Errorf("%s has a secret after %q", name, content[max(i-60, 0):i])
		}
	}

	name := filepath.Join(t.TempDir(), "r")
	wantOutput(t, environ, "reclaim --user=alice:alice", 1, "role root may reclaim")
	wantOutput(t, environ, "status --user=alice:alice --report="+name, 1, "role root may write")
	if _, err := os.Stat(name); err == nil {
		t.Error("a refused report has left a file")
	}
	wantOutput(t, environ, "status --user=root:PLANTED --report="+tempFile(t, nil), 1, "file exists")
	alice := connectTo(t, append(environ, "ETCDCTL_USER=alice:alice"))
	stream, err := bugreportpb.NewBugReportClient(alice).Files(nt.Patient(t), &bugreportpb.BugReportRequest{})
	if err == nil {
		_, err = stream.Recv()
	}
	if !errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
		t.Errorf("the server answers alice with %v", err)
	}
}

func TestReportSaysWhatItLacks(t *testing.T) {
	slow.Test(t)
	nodes, stops := nt.NewMembers(t, 2).Start(t)
	stops[1]() // no majority is left
	address := nodes[0].Address()
	wantInReport(t, bugReportOf(t, "--endpoints="+address), map[string]string{
		"flags.txt": "--name=n0", "metrics.txt": "etcd_server_has_leader", "stderr": "From n1 it lacks everything", "report.json": `"n1"`,
	})
	older := withoutService(t, withoutService(t, address, "keelson.v1.BugReport"), "keelson.v1.Usage")
	wantInReport(t, bugReportOf(t, "--endpoints="+older), map[string]string{"endpoint.json": "version", "stderr": "From n0 it lacks version, flags"})
	stops[0]()
	wantInReport(t, bugReportOf(t, "--endpoints="+address), map[string]string{"stderr": "From all servers it lacks everything"})
}

func TestReportOfHostedStore(t *testing.T) {
	h := startHost(t)
	h.create("red")
	pair := filepath.Join(h.dir, "red.pem")
	flags := []string{"--endpoints=" + h.url, "--cert=" + pair, "--key=" + pair, "--insecure-skip-tls-verify"}
	files := bugReportOf(t, flags...)
	wantInReport(t, files, map[string]string{
		"metrics.txt": "etcd_server_has_leader", "stderr": "version.txt, flags.txt, goroutines.txt, heap.pprof, cpu.pprof: the store is hosted",
	})
	if files["flags.txt"]+files["goroutines.txt"]+files["heap.pprof"]+files["cpu.pprof"] != "" ||
		strings.Contains(files["metrics.txt"], "\ngo_") || strings.Contains(files["metrics.txt"], "\nprocess_") {
		t.Error("the customer gets a part of the host's process")
	}
	wantOutput(t, nil, "reclaim "+strings.Join(flags, " "), 0, "Freed")
}
