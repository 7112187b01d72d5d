package backup

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/s3"
)

// TestDrill checks that the server removes old backups, and that each kept backup can be restored. The test kills the server
// several times during scheduled backups, while clients write.
func TestDrill(t *testing.T) {
	for name, open := range map[string]func(*testing.T) place{"dir": directory, "s3": stallingBucket} {
		t.Run(name, func(t *testing.T) {
			p := open(t)
			n := start(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s", "--backup-keep=3"), Env: p.environ})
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
				if err := n.Start(t.Context()); err != nil {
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
	return errors.Join(n.Stop(), n.StartWith(t.Context()))
}

// command runs keelson with p's environment variables, and checks that the command leaves no temporary files.
func (p place) command(t *testing.T, args ...string) (out string, err error) {
	t.Helper()
	temp := t.TempDir()
	cmd := exec.CommandContext(t.Context(), launch.Binary(t, "keelson"), args...)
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
			n := start(t, launch.Options{})
			stop := load(t, n)
			await.Until(t, "the server to have keys", func() bool { return n.metric(t, "etcd_debugging_mvcc_keys_total") > 100 })
			stop()
			for i := range 3 {
				out := p.run(t, append([]string{"backup", "--endpoints=" + n.Endpoint, "--backup-keep=2"}, p.flags...)...)
				all := p.validBackups(t)
				if len(all) != min(i+1, 2) || !strings.HasPrefix(out, p.target.String()+all[len(all)-1].Name()+"  revision ") {
					t.Errorf("got backups %+v and output %q", all, out)
				}
			}
			all := p.validBackups(t)
			list := p.run(t, append([]string{"backup", "list"}, p.readFlags()...)...)
			if lines := strings.Split(strings.TrimSpace(list), "\n"); len(lines) != 2 || !strings.Contains(lines[1], all[1].Name()) {
				t.Errorf("the list is %q", list)
			}
			list = p.run(t, append([]string{"backup", "list", "--json"}, p.readFlags()...)...)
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
	// A stall of a busy machine must not change the leader.
	o := launch.Options{Flags: append(p.flags, "--backup-schedule=@every 2s", "--election-timeout=5000"), Env: p.environ}
	var nodes []node
	for _, s := range launch.RunCluster(t, 3, o) {
		nodes = append(nodes, node{s, s.Dial(t)})
	}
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
			t.Errorf("%s does not lead, and has made %v backups", n.Endpoint, n.metric(t, made))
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
			if n.Endpoint != leader.Endpoint && n.metric(t, made) >= 2 {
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
	log, err := os.ReadFile(n.Log)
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
	n := startWithData(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s", "--log-level=debug", "--backup-s3-credentials-file="+file)})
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
	n := startWithData(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s"), Env: p.environ})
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
	p := place{target: destination.NewReadDir(filepath.Join(above, "backups")), flags: []string{"--backup-to=" + filepath.Join(above, "backups")}}
	n := startWithData(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s")})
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
		"--backup-schedule":                  {"--backup-schedule=0 25 * * *", "--backup-to=" + t.TempDir()},
		"no date matches it":                 {"--backup-schedule=0 0 31 2 *", "--backup-to=" + t.TempDir()},
		"no credentials":                     {"--backup-schedule=@daily", "--backup-to=s3://backups", "--backup-s3-endpoint=http://127.0.0.1:1"},
		"the bucket's endpoint must be":      {"--backup-schedule=@daily", "--backup-to=s3://backups", "--backup-s3-endpoint=ftp://127.0.0.1:1"},
		"Bucket name cannot be shorter than": {"--backup-schedule=@daily", "--backup-to=s3://b"},
	} {
		cmd := exec.CommandContext(t.Context(), launch.Binary(t, "keelson"), append(flags, "--data-dir="+filepath.Join(t.TempDir(), "data"))...)
		cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
		out, err := cmd.CombinedOutput()
		if exit := new(exec.ExitError); !errors.As(err, &exit) || exit.ExitCode() != 1 || !strings.Contains(string(out), says) {
			t.Errorf("flags %q: %v, want exit code 1 and the reason in the output:\n%s", flags, err, out)
		}
	}
}
