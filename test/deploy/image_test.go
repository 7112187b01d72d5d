//go:build image

package deploy

import (
	"debug/elf"
	"encoding/pem"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// TestImageRoot builds the image's archive, unpacks it, and runs its programs in a chroot that contains nothing else.
func TestImageRoot(t *testing.T) {
	assemble := exec.Command("sh", "-c", "umask 077 && exec ../../deploy/tools/image --root "+runtime.GOARCH)
	assemble.Stderr = os.Stderr
	if err := assemble.Run(); err != nil {
		t.Fatal(err)
	}
	built := filepath.Join("../../.build/image", runtime.GOARCH)
	for _, name := range []string{"keelson", "etcd", "etcdctl", "etcdutl"} {
		checkStatic(t, filepath.Join(built, "usr/local/bin", name))
	}
	checkReadable(t, built)
	root := unpackImage(t, built)
	// Write /etc/hosts, as the kubelet does in a pod.
	if err := os.WriteFile(filepath.Join(root, "etc/hosts"), []byte("127.0.0.1 localhost keelson.test\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	if out := run(t, root, "etcd", "--version"); !strings.Contains(out, "etcd Version: ") || !strings.Contains(out, "Keelson Version: v") {
		t.Errorf("etcd --version says %s", out)
	}
	inRoot := filepath.Join(t.TempDir(), "etcd")
	if err := os.WriteFile(inRoot, []byte("#!/bin/sh\nexec chroot "+root+" /usr/local/bin/etcd \"$@\"\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	server := launch.Run(t, launch.Options{Binary: inRoot, StopAtEnd: true, Flags: []string{"--data-dir=/var/lib/etcd"}})
	_, port, _ := strings.Cut(server.Endpoint, ":")
	endpoint := "--endpoints=http://keelson.test:" + port
	if out := run(t, root, "etcdctl", endpoint, "put", "greeting", "hello"); out != "OK\n" {
		t.Errorf("put says %s", out)
	}
	if out := run(t, root, "etcdctl", endpoint, "get", "greeting"); out != "greeting\nhello\n" {
		t.Errorf("get says %s", out)
	}
	if out := run(t, root, "etcdctl", endpoint, "snapshot", "save", "/tmp/snapshot.db"); !strings.Contains(out, "Snapshot saved") {
		t.Errorf("snapshot save says %s", out)
	}
	if out := run(t, root, "etcdutl", "snapshot", "status", "/tmp/snapshot.db"); !strings.Contains(out, ", ") {
		t.Errorf("snapshot status says %s", out)
	}
	// Any user must be able to enter the working directory.
	anybody := chrootCommand(root, "keelson", "version")
	anybody.SysProcAttr.Credential = &syscall.Credential{Uid: 65534, Gid: 65534}
	if out, err := anybody.CombinedOutput(); err != nil {
		t.Errorf("as nobody: %v: %s", err, out)
	}
	// Check that the Postgres client can look up host names and user names in the chroot. Nothing listens on port 9 (discard),
	// so the command fails. An error that names the IP address shows that the lookups worked.
	out, err := chrootCommand(root, "keelson", "check", "--datastore", "postgres://keelson.test:9/kubernetes?sslmode=disable").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "127.0.0.1:9") {
		t.Errorf("keelson check: %v: %s; want a failure to connect to 127.0.0.1:9", err, out)
	}
	checkUnprivileged(t, root)
	checkAuthorities(t, root)
}

// checkUnprivileged runs a server as the user nobody, who can write only to a volume. That is all that a read-only root leaves.
func checkUnprivileged(t *testing.T, root string) {
	t.Helper()
	shell(t, root, `chmod 555 tmp && install -d -o 65534 -g 65534 volume && test -z "$(find . -perm /022 ! -type l)"`)
	inRoot := filepath.Join(t.TempDir(), "etcd")
	script := "#!/bin/sh\nunset TMPDIR\nexec chroot --userspec=65534:65534 " + root + " /usr/local/bin/etcd \"$@\"\n"
	if err := os.WriteFile(inRoot, []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	server := launch.Run(t, launch.Options{Binary: inRoot, Flags: []string{
		"--data-dir=/volume/data", "--backup-to=/volume/backups", "--backup-schedule=@every 1s",
	}})
	endpoint := "--endpoints=" + server.Endpoint
	run(t, root, "etcdctl", endpoint, "put", "greeting", "hello")
	run(t, root, "etcdctl", endpoint, "snapshot", "save", "/volume/snapshot.db")
	run(t, root, "etcdctl", endpoint, "defrag")
	await.Until(t, "a scheduled backup", func() bool {
		backups, _ := filepath.Glob(root + "/volume/backups/keelson-*.db")
		return len(backups) > 0
	})
	if err := server.Stop(); err != nil {
		t.Error(err)
	}
}

// checkAuthorities checks that the image has the public authorities, and that the S3 client trusts exactly that file.
func checkAuthorities(t *testing.T, root string) {
	t.Helper()
	path := filepath.Join(root, "etc/ssl/certs/ca-certificates.crt")
	bundle, err := os.ReadFile(path)
	if n := strings.Count(string(bundle), "BEGIN CERTIFICATE"); err != nil || n < 50 {
		t.Errorf("the image has %d authorities, error %v", n, err)
	}
	bucket := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "<Error><Code>AccessDenied</Code><Message>reached the bucket</Message></Error>", http.StatusForbidden)
	}))
	defer bucket.Close()
	list := func() string {
		cmd := chrootCommand(root, "keelson", "backup", "list", "--from=s3://backups", "--backup-s3-region=here", "--backup-s3-endpoint="+bucket.URL)
		cmd.Env = append(cmd.Env, "AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=key")
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: 65534, Gid: 65534}
		out, _ := cmd.CombinedOutput()
		return string(out)
	}
	contains(t, list(), "unknown authority")
	bundle = append(bundle, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: bucket.Certificate().Raw})...)
	if err := os.WriteFile(path, bundle, 0o644); err != nil {
		t.Fatal(err)
	}
	contains(t, list(), "reached the bucket")
}

// checkReadable checks that every user can read the image's files, enter its directories and run its programs. The permissions must not
// depend on the user or the umask that built the image.
func checkReadable(t *testing.T, root string) {
	t.Helper()
	err := filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := os.Stat(path)
		if err != nil {
			return err
		}
		want := fs.FileMode(0o004)
		if info.IsDir() || filepath.Base(filepath.Dir(path)) == "bin" {
			want = 0o005
		}
		if info.Mode()&want != want {
			t.Errorf("%s has mode %v, want access for every user", path, info.Mode())
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

// checkStatic checks that a program is statically linked.
func checkStatic(t *testing.T, path string) {
	t.Helper()
	f, err := elf.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for _, p := range f.Progs {
		if p.Type == elf.PT_INTERP || p.Type == elf.PT_DYNAMIC {
			t.Errorf("%s is not static: it has %s", path, p.Type)
		}
	}
}

// chrootCommand returns a command that runs in a chroot at the given directory. Only PATH is set, as in a container.
func chrootCommand(root, name string, args ...string) *exec.Cmd {
	return &exec.Cmd{
		Path: "/usr/local/bin/" + name, Args: append([]string{name}, args...), Dir: "/var/lib/etcd",
		Env:         []string{"PATH=/usr/local/bin"},
		SysProcAttr: &syscall.SysProcAttr{Chroot: root},
	}
}

func run(t *testing.T, root, name string, args ...string) string {
	t.Helper()
	out, err := chrootCommand(root, name, args...).CombinedOutput()
	if err != nil {
		t.Errorf("%s %q failed: %v: %s", name, args, err, out)
	}
	return string(out)
}
