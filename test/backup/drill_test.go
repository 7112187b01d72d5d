package backup

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/restore"
	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/conformance/launch"
	"github.com/keelson-io/keelson/test/conformance/script"
	"github.com/keelson-io/keelson/test/s3"
	"github.com/keelson-io/keelson/test/testcert"
)

var binDir = flag.String("bin", "../../.build/bin", "directory of keelson, etcdctl and versitygw")

func binary(t *testing.T, name string) string {
	t.Helper()
	path, err := filepath.Abs(filepath.Join(*binDir, name))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v: make build peers builds it", err)
	}
	return path
}

// place is a backup target, with the flags and environment variables that select it.
type place struct {
	target  backup.Target
	flags   []string
	store   []string // the subset of flags that locates the S3 server
	environ []string
	options backup.S3Options
	server  *s3.Server  // nil for a directory
	staller *s3.Staller // set by stallingBucket
}

func directory(t *testing.T) place {
	dir := filepath.Join(t.TempDir(), "backups")
	return place{target: backup.NewReadDir(dir), flags: []string{"--backup-dir=" + dir}}
}

func bucket(t *testing.T) place {
	t.Helper()
	return bucketOf(t, s3.Options{Binary: binary(t, "versitygw"), Dir: t.TempDir()})
}

// stallingBucket returns a bucket whose uploads can be made to hang.
func stallingBucket(t *testing.T) place {
	t.Helper()
	p := bucket(t)
	p.staller = p.server.Staller()
	t.Cleanup(p.staller.Close)
	p.flags[slices.Index(p.flags, p.store[0])] = "--backup-s3-endpoint=" + p.staller.URL
	return p
}

// securedBucket returns a bucket on a TLS server with a private CA.
func securedBucket(t *testing.T) place {
	t.Helper()
	dir := t.TempDir()
	testcert.NewDir(t, dir).Issue("server", "127.0.0.1")
	p := bucketOf(t, s3.Options{
		Binary: binary(t, "versitygw"), Dir: t.TempDir(), CertFile: filepath.Join(dir, "server.crt"), KeyFile: filepath.Join(dir, "server.key"),
	})
	p.options.CAFile = filepath.Join(dir, "ca.crt")
	p.store = append(p.store, "--backup-s3-trusted-ca-file="+p.options.CAFile)
	p.flags = append(p.flags, "--backup-s3-trusted-ca-file="+p.options.CAFile)
	var err error
	if p.target, err = backup.OpenS3(p.options); err != nil {
		t.Fatal(err)
	}
	return p
}

func bucketOf(t *testing.T, so s3.Options) place {
	t.Helper()
	server, err := s3.Start(t.Context(), so)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := server.Kill(); err != nil {
			t.Error(err)
		}
	})
	if err := server.MakeBucket(t.Context(), "backups"); err != nil {
		t.Fatal(err)
	}
	o := backup.S3Options{Bucket: "backups", Prefix: "some/folder", Endpoint: server.URL(), Getenv: func(name string) string {
		for _, e := range s3.Environ() {
			if v, ok := strings.CutPrefix(e, name+"="); ok {
				return v
			}
		}
		return ""
	}}
	target, err := backup.OpenS3(o)
	if err != nil {
		t.Fatal(err)
	}
	store := []string{"--backup-s3-endpoint=" + server.URL()}
	return place{
		target: target, options: o, server: server, environ: s3.Environ(), store: store,
		flags: slices.Concat([]string{"--backup-s3-bucket=backups", "--backup-s3-prefix=some/folder"}, store),
	}
}

func places() map[string]func(*testing.T) place {
	return map[string]func(*testing.T) place{"dir": directory, "s3": bucket, "s3 with TLS": securedBucket}
}

// node is a server process and a connection to it.
type node struct {
	*launch.Process
	*grpc.ClientConn
}

// start starts servers as one cluster.
func start(t *testing.T, all ...launch.Options) (nodes []node) {
	t.Helper()
	for i := range all {
		all[i].Binary, all[i].Dir = binary(t, "keelson"), t.TempDir()
	}
	processes, err := launch.StartCluster(t.Context(), all)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range processes {
		conn, err := script.Dial(p.Endpoint())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := errors.Join(conn.Close(), p.Kill()); err != nil {
				t.Error(err)
			}
			if t.Failed() {
				t.Logf("the end of %s:\n%s", p.LogPath(), p.LogTail())
			}
		})
		nodes = append(nodes, node{p, conn})
	}
	return nodes
}

// metric returns a value from /metrics, or 0 if the metric is missing or the server is down.
func (n node) metric(t *testing.T, name string) float64 {
	t.Helper()
	resp, err := http.Get("http://" + n.Endpoint() + "/metrics")
	if err != nil {
		return 0
	}
	defer resp.Body.Close()
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if text, ok := strings.CutPrefix(lines.Text(), name+" "); ok {
			v, err := strconv.ParseFloat(text, 64)
			if err != nil {
				t.Error(err)
			}
			return v
		}
	}
	return 0
}

const (
	made       = `keelson_backup_attempts_total{result="success"}`
	failed     = `keelson_backup_attempts_total{result="failure"}`
	inProgress = "keelson_backup_in_progress"
)

// hang makes the next upload of n hang, and waits for it.
func (p place) hang(t *testing.T, n node) {
	t.Helper()
	p.staller.Stall()
	await.Until(t, "an upload that hangs", func() bool { return p.staller.Hanging() && n.metric(t, inProgress) == 1 })
}

// catchLimit gives a test some hundred chances to catch a backup in progress.
const catchLimit = 5 * time.Minute

// catchBackup waits until n is making a backup. A backup is so brief that the growing pauses of package await would miss it.
func catchBackup(t *testing.T, n node) {
	t.Helper()
	for deadline := time.Now().Add(catchLimit); n.metric(t, inProgress) != 1; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("waited %v for a backup in progress", catchLimit)
		}
	}
}

// validBackups returns all backups, and fails the test if one is damaged.
func (p place) validBackups(t *testing.T) []backup.Backup {
	t.Helper()
	all, err := p.target.List(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	backup.Sort(all)
	for _, b := range all {
		path, cleanup, err := backup.Fetch(t.Context(), p.target.String()+b.Name(), "", p.options)
		if err != nil {
			now, listErr := p.target.List(t.Context())
			if listErr != nil || slices.ContainsFunc(now, func(o backup.Backup) bool { return o.Name() == b.Name() }) {
				t.Fatal(errors.Join(err, listErr))
			}
			return p.validBackups(t) // a removal can arrive after its server was killed
		}
		f, err := etcdfile.Open(path, etcdfile.Options{})
		if err != nil {
			t.Errorf("%s: %v", b.Name(), err)
			continue
		}
		if got := f.Meta().Revision; got != b.Revision {
			t.Errorf("backup %s has revision %d, want the revision in its name", b.Name(), got)
		}
		if err := f.Close(); err != nil {
			t.Error(err)
		}
		cleanup()
	}
	return all
}

func (p place) fetch(t *testing.T, b backup.Backup) (string, func()) {
	t.Helper()
	path, cleanup, err := backup.Fetch(t.Context(), p.target.String()+b.Name(), "", p.options)
	if err != nil {
		t.Fatal(err)
	}
	return path, cleanup
}

// load writes pairs of keys until stop is called. Both keys of a pair always have the same value.
func load(t *testing.T, n node) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var g sync.WaitGroup
	for w := range 4 {
		g.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				value := fmt.Appendf(nil, "%d %s", i, bytes.Repeat([]byte("x"), 1000))
				txn := &pb.TxnRequest{}
				for _, side := range "ab" {
					key := fmt.Appendf(nil, "pair/%d/%d/%c", w, i%50, side)
					txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}})
				}
				// Ignore errors, because the test kills the server.
				_, _ = pb.NewKVClient(n).Txn(ctx, txn)
				time.Sleep(2 * time.Millisecond) // keep the history small
			}
		})
	}
	return func() {
		cancel()
		g.Wait()
	}
}

// checkRestore restores a backup, starts a server on it, and compares that server with the original one.
func (p place) checkRestore(t *testing.T, of node, b backup.Backup) {
	t.Helper()
	path, cleanup := p.fetch(t, b)
	defer cleanup()
	f, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	dir := t.TempDir()
	o := config.Default()
	o.DataDir = filepath.Join(dir, "data")
	o.EnsureDefaults()
	if _, err := restore.Dir(t.Context(), f, &o, restore.Options{}, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatal(err)
	}
	process, err := launch.Start(t.Context(), launch.Options{Binary: binary(t, "keelson"), Dir: dir})
	if err != nil {
		t.Fatal(err)
	}
	conn, err := script.Dial(process.Endpoint())
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := errors.Join(conn.Close(), process.Stop()); err != nil {
			t.Error(err)
		}
	}()
	var hashes [2]*pb.HashKVResponse
	for i, c := range []grpc.ClientConnInterface{of, conn} {
		if hashes[i], err = pb.NewMaintenanceClient(c).HashKV(t.Context(), &pb.HashKVRequest{Revision: b.Revision}); err != nil {
			t.Fatal(err)
		}
	}
	if hashes[0].Hash != hashes[1].Hash || hashes[0].CompactRevision != hashes[1].CompactRevision {
		t.Errorf("%s: hash before the restore %+v, after %+v", b.Name(), hashes[0], hashes[1])
	}
	resp, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("pair/"), RangeEnd: []byte("pair0")})
	if err != nil || len(resp.Kvs) == 0 || len(resp.Kvs)%2 != 0 || resp.Header.Revision != b.Revision {
		t.Fatalf("%d keys at revision %d, want %d: %v", len(resp.GetKvs()), resp.GetHeader().GetRevision(), b.Revision, err)
	}
	for i := 0; i < len(resp.Kvs); i += 2 {
		if a, b := resp.Kvs[i], resp.Kvs[i+1]; !bytes.Equal(a.Value, b.Value) || a.ModRevision != b.ModRevision {
			t.Errorf("%s and %s were written together and are not the same", a.Key, b.Key)
		}
	}
}

// TestDrill checks that the server removes old backups, and that each kept backup can be restored. The test kills the server
// several times during scheduled backups, while clients write.
func TestDrill(t *testing.T) {
	for name, open := range map[string]func(*testing.T) place{"dir": directory, "s3": stallingBucket} {
		t.Run(name, func(t *testing.T) {
			p := open(t)
			n := start(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s", "--backup-keep=3"), Env: p.environ})[0]
			stop := load(t, n)
			for round := range 4 {
				await.Until(t, "two backups", func() bool { return n.metric(t, made) >= 2 })
				hang := p.server != nil && round%2 == 1
				if hang {
					// Make the kill happen in the middle of the upload.
					p.hang(t, n)
				} else {
					catchBackup(t, n)
				}
				if err := n.Kill(); err != nil {
					t.Fatal(err)
				}
				if hang {
					p.staller.Resume()
				}
				// Allow one backup more than --backup-keep, because the interrupted backup may have been stored completely.
				if got := len(p.validBackups(t)); got < 1 || got > 4 {
					t.Errorf("%d backups, want 1 to 4", got)
				}
				if err := n.Restart(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			await.Until(t, "three backups", func() bool { return n.metric(t, made) >= 3 })
			stop()
			// Wait for a backup that starts after the last write.
			last := n.metric(t, made)
			await.Until(t, "a backup after the last write", func() bool { return n.metric(t, made) > last+1 })
			if n.metric(t, failed) > 0 {
				t.Errorf("%v backups failed", n.metric(t, failed))
			}
			if err := n.restartWithoutBackups(t); err != nil {
				t.Fatal(err)
			}
			all := p.validBackups(t)
			// Allow a fourth backup, because the server may have stopped just before it removed the oldest backup.
			if len(all) != 3 && len(all) != 4 {
				t.Errorf("%d backups, want 3", len(all))
			}
			for _, b := range all {
				p.checkRestore(t, n, b)
			}
			if p.server == nil {
				left, err := filepath.Glob(p.target.String() + "*.part")
				if err != nil || len(left) > 1 {
					t.Errorf("partial backups: %q, error %v; want at most one", left, err)
				}
			}
		})
	}
}

func (n node) restartWithoutBackups(t *testing.T) error {
	t.Helper()
	return errors.Join(n.Stop(), n.RestartWith(t.Context()))
}

// command runs keelson with p's environment variables, and checks that the command leaves no temporary files.
func (p place) command(t *testing.T, args ...string) (out string, err error) {
	t.Helper()
	temp := t.TempDir()
	cmd := exec.CommandContext(t.Context(), binary(t, "keelson"), args...)
	cmd.Env = slices.Concat(os.Environ(), p.environ, []string{"TMPDIR=" + temp})
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%q: %w\n%s", args, err, stderr.String())
	}
	if left, rerr := os.ReadDir(temp); rerr != nil || len(left) > 0 {
		t.Errorf("%q left the temporary files %v, error %v; want none", args, left, rerr)
	}
	return string(stdout), err
}

func (p place) run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := p.command(t, args...)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// TestCommand checks that "keelson backup" and "keelson backup list" treat the backup flags as the server does.
func TestCommand(t *testing.T) {
	for name, open := range places() {
		t.Run(name, func(t *testing.T) {
			p := open(t)
			n := start(t, launch.Options{})[0]
			stop := load(t, n)
			await.Until(t, "the server to have keys", func() bool { return n.metric(t, "etcd_debugging_mvcc_keys_total") > 100 })
			stop()
			for i := range 3 {
				out := p.run(t, append([]string{"backup", "--endpoints=" + n.Endpoint(), "--backup-keep=2"}, p.flags...)...)
				all := p.validBackups(t)
				if len(all) != min(i+1, 2) || !strings.HasPrefix(out, p.target.String()+all[len(all)-1].Name()+"  revision ") {
					t.Errorf("got backups %+v and output %q", all, out)
				}
			}
			all := p.validBackups(t)
			list := p.run(t, append([]string{"backup", "list"}, p.flags...)...)
			if lines := strings.Split(strings.TrimSpace(list), "\n"); len(lines) != 2 || !strings.Contains(lines[1], all[1].Name()) {
				t.Errorf("the list is %q", list)
			}
			list = p.run(t, append([]string{"backup", "list", "--json"}, p.flags...)...)
			if lines := strings.Split(strings.TrimSpace(list), "\n"); len(lines) != 2 || !strings.Contains(lines[0], fmt.Sprintf(`"revision":%d`, all[0].Revision)) {
				t.Errorf("the list is %q", list)
			}
			p.checkRestore(t, n, all[1])
		})
	}
}

// TestCluster checks that only the leader makes backups, and that a new leader takes over this job.
func TestCluster(t *testing.T) {
	p := bucket(t)
	o := launch.Options{Flags: append(p.flags, "--backup-schedule=@every 2s"), Env: p.environ}
	a, b, c := o, o, o
	a.Name, b.Name, c.Name = "a", "b", "c"
	nodes := start(t, a, b, c)
	var leader node
	await.Until(t, "two backups by a leader", func() bool {
		for _, n := range nodes {
			if n.metric(t, made) >= 2 {
				leader = n
				return true
			}
		}
		return false
	})
	sum := 0.0
	for _, n := range nodes {
		sum += n.metric(t, made)
		if n.metric(t, made) > 0 && n.metric(t, "etcd_server_is_leader") != 1 {
			t.Errorf("%s does not lead, and has made %v backups", n.Endpoint(), n.metric(t, made))
		}
	}
	if all := p.validBackups(t); float64(len(all)) < sum {
		t.Errorf("%v backups were made, and there are %d", sum, len(all))
	}
	if err := leader.Kill(); err != nil {
		t.Fatal(err)
	}
	await.Until(t, "two backups by the next leader", func() bool {
		for _, n := range nodes {
			if n.Endpoint() != leader.Endpoint() && n.metric(t, made) >= 2 {
				return true
			}
		}
		return false
	})
	all := p.validBackups(t)
	for _, b := range all {
		if b.Cluster != all[0].Cluster {
			t.Errorf("%+v and %+v have different cluster IDs", all[0], b)
		}
	}
	for i := 1; i < len(all); i++ {
		if d := all[i].Time.Sub(all[i-1].Time); d < time.Second {
			t.Errorf("%s was made %v after the one before", all[i].Name(), d)
		}
	}
}

func (n node) checkNoSecretsLogged(t *testing.T) {
	t.Helper()
	log, err := os.ReadFile(n.LogPath())
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Contains(log, []byte("scheduled backups are on")) {
		t.Error("the log does not mention backups")
	}
	for _, secret := range []string{s3.AccessKey, s3.SecretKey} {
		if bytes.Contains(log, []byte(secret)) {
			t.Errorf("the log has %s", secret)
		}
	}
}

// TestWrongCredentials checks that wrong S3 credentials affect only the backups, and that no secret is logged.
func TestWrongCredentials(t *testing.T) {
	p := bucket(t)
	file := filepath.Join(t.TempDir(), "credentials")
	// The file holds the real access key and a wrong secret. checkNoSecretsLogged searches only for the real credentials.
	// The wrong secret contains the real one, so that check also fails if the server logs the wrong secret.
	text := "[default]\naws_access_key_id = " + s3.AccessKey + "\naws_secret_access_key = not-" + s3.SecretKey + "\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	n := start(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s", "--log-level=debug", "--backup-s3-credentials-file="+file)})[0]
	await.Until(t, "two failed backups", func() bool { return n.metric(t, failed) >= 2 })
	if n.metric(t, "keelson_backup_last_result") != 0 || n.metric(t, made) > 0 {
		t.Error("a backup succeeded with wrong credentials")
	}
	if err := os.WriteFile(file, []byte(strings.Replace(text, "not-", "", 1)), 0o600); err != nil {
		t.Fatal(err)
	}
	await.Until(t, "a backup with the right credentials", func() bool { return n.metric(t, made) >= 1 })
	n.checkNoSecretsLogged(t)
}

// TestS3Down checks that an S3 outage affects only the backups, and that they resume afterwards.
func TestS3Down(t *testing.T) {
	p := stallingBucket(t)
	if err := p.server.Kill(); err != nil {
		t.Fatal(err)
	}
	n := start(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s"), Env: p.environ})[0]
	await.Until(t, "two failed backups", func() bool { return n.metric(t, failed) >= 2 })
	if _, err := pb.NewKVClient(n).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}); err != nil {
		t.Error(err)
	}
	if n.metric(t, made) > 0 {
		t.Error("a backup succeeded while S3 was down")
	}
	if err := p.server.Run(t.Context()); err != nil {
		t.Fatal(err)
	}
	await.Until(t, "a backup after the outage", func() bool { return n.metric(t, made) >= 1 })
	n.checkNoSecretsLogged(t)
	// Shutdown must not wait for an S3 server that hangs.
	p.hang(t, n)
	if err := n.Stop(); err != nil {
		t.Error(err)
	}
	p.validBackups(t)
}

// TestDirectoryMissing checks that a server runs without its backup directory, reports the failures, and later resumes backups.
func TestDirectoryMissing(t *testing.T) {
	above := filepath.Join(t.TempDir(), "mounted")
	p := place{target: backup.NewReadDir(filepath.Join(above, "backups")), flags: []string{"--backup-dir=" + filepath.Join(above, "backups")}}
	n := start(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s")})[0]
	await.Until(t, "a failed backup", func() bool { return n.metric(t, failed) >= 1 })
	if err := os.Mkdir(above, 0o700); err != nil {
		t.Fatal(err)
	}
	await.Until(t, "a backup", func() bool { return n.metric(t, made) >= 1 })
	p.validBackups(t)
}

// TestRefusedAtStart checks that invalid backup flags stop the server at startup.
func TestRefusedAtStart(t *testing.T) {
	for says, flags := range map[string][]string{
		"--backup-schedule":                  {"--backup-schedule=0 25 * * *", "--backup-dir=" + t.TempDir()},
		"no date matches it":                 {"--backup-schedule=0 0 31 2 *", "--backup-dir=" + t.TempDir()},
		"cannot be used together":            {"--backup-schedule=@daily", "--backup-dir=" + t.TempDir(), "--backup-s3-bucket=b"},
		"no credentials":                     {"--backup-schedule=@daily", "--backup-s3-bucket=backups", "--backup-s3-endpoint=http://127.0.0.1:1"},
		"the bucket's endpoint must be":      {"--backup-schedule=@daily", "--backup-s3-bucket=backups", "--backup-s3-endpoint=ftp://127.0.0.1:1"},
		"Bucket name cannot be shorter than": {"--backup-schedule=@daily", "--backup-s3-bucket=b"},
	} {
		cmd := exec.CommandContext(t.Context(), binary(t, "keelson"), append(flags, "--data-dir="+filepath.Join(t.TempDir(), "data"))...)
		cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
		out, err := cmd.CombinedOutput()
		if exit := new(exec.ExitError); !errors.As(err, &exit) || exit.ExitCode() != 1 || !strings.Contains(string(out), says) {
			t.Errorf("flags %q: %v, want exit code 1 and the reason in the output:\n%s", flags, err, out)
		}
	}
}
