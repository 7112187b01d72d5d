package datacmd_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/fakesystemd"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// box is a machine with the package. Its commands see only this process, in which the servers run. So the tests must not be parallel.
type box struct {
	*testing.T
	*fakesystemd.Machine
	proc, url, data string
	tls             string // the flags of a client
	ctx             context.Context
}

func serve(ctx context.Context, args, environ []string) int {
	return cli.Run(ctx, &command.Program{Args: args, Environ: environ, Stdout: io.Discard, Stderr: io.Discard})
}

func newBox(t *testing.T, variables ...string) *box {
	b := &box{T: t, Machine: fakesystemd.New(t, serve), proc: t.TempDir(), url: "http://" + ports.Address(t), ctx: t.Context()}
	b.data = b.Root + "/var/lib/keelson/data"
	b.must(os.Symlink("/proc/self", fmt.Sprint(b.proc, "/", os.Getpid())))
	b.set("ETCD_LISTEN_CLIENT_URLS="+b.url, "ETCD_ADVERTISE_CLIENT_URLS="+b.url, "ETCD_LISTEN_PEER_URLS=http://"+ports.Address(t))
	b.set(variables...)
	return b
}

func backupTo(place, interval string) string {
	return "KEELSON_BACKUP_TO=" + place + "\nKEELSON_BACKUP_CONTINUOUS=" + interval
}

func (b *box) must(err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

func (b *box) set(variables ...string) {
	path := b.Root + "/etc/keelson/keelson.env"
	old, _ := os.ReadFile(path) // it is missing at first
	b.must(os.WriteFile(path, fmt.Appendln(old, strings.Join(variables, "\n")), 0o600))
}

func (b *box) systemctl(verb string) {
	_, err := b.Systemctl(b.Context(), verb)
	b.must(err)
}

func (b *box) try(line string) (code int, stdout, all string) {
	var out, errs strings.Builder
	code = cli.Run(b.ctx, &command.Program{Args: strings.Fields(line), Proc: b.proc, Root: b.Root, Systemctl: b.Systemctl, Stdout: &out, Stderr: &errs})
	return code, out.String(), errs.String() + out.String()
}

// run fails unless the command has this exit code, and prints all the texts. It returns the standard output.
func (b *box) run(line string, code int, texts ...string) string {
	b.Helper()
	got, stdout, all := b.try(line)
	if got != code || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(all, text) }) {
		b.Fatalf("%s: want the exit code %d and %q, got %d and:\n%s", line, code, texts, got, all)
	}
	b.Logf("$ keelson %s\n%s", line, all)
	return stdout
}

// client repeats a command until the server has answered it.
func (b *box) client(line string) (stdout string) {
	b.Helper()
	await.Success(b, line, func(context.Context) error {
		code, out, all := b.try(line + " --endpoints " + b.url + b.tls)
		if stdout = out; code != 0 {
			return errors.New(all)
		}
		return nil
	})
	return stdout
}

func (b *box) wantKeys(want string) {
	b.Helper()
	if got := strings.Join(strings.Fields(b.client("get / --prefix --keys-only")), " "); got != want {
		b.Fatalf("the keys are %q, want %q", got, want)
	}
}

type restored struct {
	Changed, Serves bool
	Revision        int64
	Snapshot        string   `json:"saved_snapshot"`
	OldData         []string `json:"old_data"`
}

func (b *box) restore(flags string, texts ...string) (r restored) {
	b.Helper()
	b.must(json.Unmarshal([]byte(b.run("restore -w json "+flags, 0, texts...)), &r))
	return r
}

// started returns a server whose backup has the key /a.
func started(t *testing.T, interval string, variables ...string) (_ *box, place string) {
	place = t.TempDir()
	b := newBox(t, append(variables, backupTo(place, "10ms"))...)
	b.systemctl("start")
	if interval == "10ms" {
		b.client("put /a 1")
	} else { // a server uploads at its start. The key shows when that is over
		restart := func(settings string) {
			b.systemctl("stop")
			b.set(settings)
			b.systemctl("start")
		}
		nodetest.AwaitBackup(t, place, 1)
		restart(backupTo("", ""))
		b.client("put /a 1")
		restart(backupTo(place, interval))
		b.wantKeys("/a")
	}
	nodetest.AwaitBackup(t, place, 2)
	return b, place
}

func TestRestoreLocal(t *testing.T) {
	key, err := age.GenerateHybridIdentity()
	keyFile, wal := filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "wal")
	if err = errors.Join(err, os.WriteFile(keyFile, []byte(key.String()), 0o600)); err != nil {
		t.Fatal(err)
	}
	b, _ := started(t, "10ms", "ETCD_WAL_DIR="+wal, "KEELSON_BACKUP_IDENTITY_FILE="+keyFile, "KEELSON_BACKUP_RECIPIENT="+key.Recipient().String())
	b.client("put /b 1")
	if out := b.run("restore --local --dry-run --to 2", 0, "2. Stop keelson.service."); !strings.HasPrefix(out, "This would restore") || strings.Contains(out, "Stop") {
		t.Errorf("the standard output of a dry run has changed:\n%s", out)
	}
	b.run("restore --local --to 2", 1, "it reaches revision 3", "give --yes")
	b.run("restore --local --yes --to 99", 1)
	b.run("restore --local --yes --name x", 2, "remove --name")
	b.run("restore --local --yes --alone", 2, "no peers")
	b.run("restore --local --yes --rejoin", 1, "no other peer")
	b.run("restore --local --data-dir "+t.TempDir(), 0, "These flags match the restore")
	if calls := b.Calls(); len(calls) != 1 {
		t.Fatalf("a refusal has touched the service: %q", calls)
	}

	first := b.restore("--local --yes --to 2")
	b.wantKeys("/a")
	if !first.Serves || !strings.HasSuffix(first.Snapshot, "-rev3.db.age") || len(first.OldData) != 2 {
		t.Fatalf("got %+v", first)
	}
	b.run("check --data-dir "+first.OldData[0]+" --wal-dir "+first.OldData[1], 0)

	// The way back, with a stopped server, from a file that knows nothing of the first restore.
	b.systemctl("stop")
	b.set("KEELSON_BACKUP_TO=" + t.TempDir())
	second := b.restore("--local --yes --from "+first.Snapshot, "Enable and start")
	b.wantKeys("/a /b")
	if second.Revision <= first.Revision+1e6 || second.Snapshot != "" {
		t.Errorf("got %+v after %+v", second, first)
	}
}

// A snapshot knows nothing of what came later, so the installed server must tell, whether it runs or not.
func TestRestoreLocalSaysThatItOpensTheStore(t *testing.T) {
	b, _ := started(t, "10ms")
	snapshot := filepath.Join(t.TempDir(), "snapshot")
	b.client("snapshot save " + snapshot)
	nodetest.Users(t, b.url)
	const warning = "the restored data has authentication off"
	b.systemctl("stop")
	b.run("restore --local --from "+snapshot, 1, warning, "give --yes")

	// The command logs in with this password, and the restored server turns authentication on again.
	password := filepath.Join(t.TempDir(), "password")
	b.must(os.WriteFile(password, []byte("root"), 0o600))
	b.set("KEELSON_INITIAL_ROOT_PASSWORD_FILE=" + password)
	b.systemctl("start")
	b.tls = " --user root:root"
	b.wantKeys("/a")
	b.restore("--local --yes --from "+snapshot, warning)
	b.run("get /a --endpoints "+b.url, 1, "user name is empty")
	b.wantKeys("/a")
}

func TestRestoreLocalAndTheLastWrites(t *testing.T) {
	b, _ := started(t, "1h")
	b.client("put /b 1")
	b.run("restore --local --yes", 0, "This would restore revision 2", "Restored revision 3", "The server is serving.")
	b.wantKeys("/a /b")

}

func TestRestoreLocalKeepsTheShownMoment(t *testing.T) {
	b, _ := started(t, "1h")
	b.client("put /b 1")
	b.run("restore --local --yes --to "+time.Now().Add(30*time.Second).UTC().Format(time.RFC3339Nano), 0,
		"This would restore revision 2", "Restored revision 2", "The saved snapshot is newer", "--from="+b.data+".before-restore-")
	b.wantKeys("/a")
}

func TestRestoreLocalOnNewMachine(t *testing.T) {
	old, place := started(t, "10ms")
	b := newBox(t, backupTo(place, "10ms"))
	b.run("restore --local --yes", 1, "needs a stopped server", old.data)
	old.systemctl("stop")
	b.run("restore --local --data-dir "+t.TempDir(), 0, "1 key")

	b.Before = func(verb string) error { return map[string]error{"start": errors.New("no bus")}[verb] }
	uid := cmp.Or(os.Geteuid(), 65534) // root's files must go to the service's user
	b.Unit["User"] = fmt.Sprint(uid)
	b.must(errors.Join(os.Chmod(b.Root, 0o755), os.Chmod(filepath.Dir(b.Root), 0o755)))
	for range 2 { // the second run sets data aside
		b.run("restore --local --yes", 1, "Restored revision 2", "no bus. Then run: systemctl start keelson")
	}
	b.must(filepath.Walk(filepath.Dir(b.data), func(path string, info os.FileInfo, err error) error {
		if err == nil && int(info.Sys().(*syscall.Stat_t).Uid) != uid {
			t.Errorf("%s does not belong to the user %d", path, uid)
		}
		return err
	}))
	b.Before = nil
	b.restore("--local --yes")
	b.wantKeys("/a")

	b.set("ETCD_INITIAL_ADVERTISE_PEER_URLS=http://127.0.0.1:1", "ETCD_INITIAL_CLUSTER=machine=http://127.0.0.1:1,b=http://127.0.0.1:2")
	b.run("restore --local --yes", 1, "restored by hand", "--from="+place+" --data-dir="+b.data)
	b.run("restore --local --dry-run", 0, "would be refused now")
}

// faulty is a disk on which some renames fail.
type faulty struct {
	rename func(to string) error
}

func (faulty) Opened(*os.File)      {}
func (faulty) Read(string) error    { return nil }
func (faulty) Room() (int64, int64) { return 1 << 40, 1 << 40 }

func (d faulty) Do(c disk.Call) (err error) {
	switch {
	case c.Kind == disk.Rename:
		if err := d.rename(c.Path); err != nil {
			return err
		}
		return c.Run()
	case c.Run != nil:
		return c.Run()
	case c.Kind == disk.Write:
		*c.Written, err = c.File.WriteAt(c.Data, c.Offset)
	case c.Kind == disk.Truncate:
		err = c.File.Truncate(c.Size)
	}
	return err
}

func TestRestoreLocalFails(t *testing.T) {
	b, _ := started(t, "10ms", "KEELSON_RESTORE_IF_EMPTY=true", "ETCD_WAL_DIR="+t.TempDir()+"/wal")
	b.client("put /b 1")
	interrupted := func(texts ...string) {
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		b.ctx, b.Before = ctx, func(string) error { interrupt(); return nil }
		b.run("restore --local --yes --to 2", 1, texts...)
		b.ctx, b.Before = t.Context(), nil
	}
	interrupted("interrupted", "started on it again")
	b.wantKeys("/a /b")

	// The data directory is a mount point, and the rename that commits the restore fails.
	var once sync.Once
	unmount := disk.Mount(filepath.Dir(b.data), faulty{rename: func(to string) (err error) {
		if strings.HasPrefix(to, b.data+".") && !strings.HasSuffix(to, ".db") {
			return syscall.EXDEV
		}
		if to == b.data+"/member" {
			once.Do(func() { err = syscall.EIO })
		}
		return err
	}})
	b.run("restore --local --yes --to 2", 1, "input/output error", "started on it again")
	b.wantKeys("/a /b")
	if r := b.restore("--local --yes --to 2"); filepath.Dir(r.OldData[0]) != b.data {
		t.Errorf("the old data are in %q", r.OldData)
	}
	b.wantKeys("/a")
	unmount()

	// A server without data must not start, and restore something else.
	b.systemctl("stop")
	b.must(os.RemoveAll(b.data))
	b.set("ETCD_WAL_DIR=")
	interrupted("has no data", "restores the newest moment")
	if calls := b.Calls(); calls[len(calls)-1] != "stop" {
		t.Errorf("calls: %q", calls)
	}
}

func TestRestoreDir(t *testing.T) {
	b := newBox(t)
	dir, place := t.TempDir(), t.TempDir()
	b.run("restore --dir "+dir, 1, "no settings in "+dir)
	b.must(os.WriteFile(dir+"/keelson.yaml", fmt.Appendf(nil, "data-dir: %s/data\nbackup-to: %s\nbackup-continuous: 10ms\n"+
		"listen-client-urls: %s\nadvertise-client-urls: %[3]s\nlisten-peer-urls: http://%s\n", dir, place, b.url, ports.Address(t)), 0o600))
	user := fakesystemd.New(t, func(ctx context.Context, _, _ []string) int {
		return serve(ctx, []string{"--config-file", dir + "/keelson.yaml"}, nil)
	})
	byHand := (&box{T: t, Machine: user}).systemctl
	byHand("start")
	b.client("put /a 1")
	nodetest.AwaitBackup(t, place, 2)
	b.client("put /b 1")
	b.run("restore --yes --to 2 --dir "+dir, 1, "Saved what the server has", "Stop it, and run the command again")

	// Without a server info file, the database's lock shows the server.
	proc := b.proc
	b.proc = t.TempDir()
	b.run("restore --yes --to 2 --dir "+dir, 1, "stop the server that uses")
	b.proc = proc
	b.wantKeys("/a /b")

	byHand("stop")
	if out := b.run("restore --yes --to 2 --dir "+dir, 0, "The saved snapshot is newer"); !strings.HasSuffix(out, "keelson --config-file "+dir+"/keelson.yaml\n") {
		t.Errorf("the report does not end with the start:\n%s", out)
	}
	byHand("start")
	b.wantKeys("/a")
	if calls := b.Calls(); len(calls) > 0 {
		t.Errorf("--dir has called systemctl: %q", calls)
	}
}

func TestRestoreLocalCluster(t *testing.T) {
	slow.Test(t)
	single, place := started(t, "10ms")
	single.systemctl("stop")
	var all []*box
	var peers []string
	for _, name := range []string{"a", "b", "c"} {
		url := "http://" + ports.Address(t)
		peers = append(peers, name+"="+url)
		all = append(all, newBox(t, backupTo(place, "10ms"), "ETCD_NAME="+name, "ETCD_LISTEN_PEER_URLS="+url))
	}
	for _, m := range all {
		m.set("KEELSON_PEERS="+strings.Join(peers, ","), "ETCD_HEARTBEAT_INTERVAL=20", "ETCD_ELECTION_TIMEOUT=300")
	}
	a, b, c := all[0], all[1], all[2]
	a.run("restore --local --yes --rejoin --to 2", 2, "remove --to")

	// The old cluster is one member, which is not the first peer.
	c.run("restore --local --yes --alone", 0, "serves at once", "The server is serving.")
	c.client("put /b 1")
	b.systemctl("start")
	b.wantKeys("/a /b")
	b.run("restore --local --yes --to 2", 1, "stop the server on c:\n  systemctl stop keelson", "Log in to a and c and run:\n  keelson restore --local --rejoin")
	b.systemctl("stop")
	c.systemctl("stop")
	c.run("restore --local --yes --rejoin", 1, "may have the last copy")

	b.run("restore --local --yes --to 2", 0, "run on a, c:", "waits: the cluster has 1 of its 3 members")
	a.run("restore --local --rejoin", 1, "give --yes")
	c.systemctl("start") // on its old data, so it waits
	await.Until(t, "c to wait", func() bool {
		_, _, out := b.try("status -w json --endpoints " + b.url)
		return strings.Contains(out, "c keeps a diverged history")
	})
	var joining sync.WaitGroup
	for _, m := range []*box{a, c} {
		joining.Go(func() {
			if code, _, out := m.try("restore --local --yes --rejoin"); code != 0 || strings.Contains(out, "The old data is in "+m.data) != (m == c) {
				t.Errorf("got %d and:\n%s", code, out)
			}
		})
	}
	joining.Wait()
	for _, m := range all {
		m.wantKeys("/a")
	}
	b.run("restore --local --yes --rejoin", 0, "already a member")
}

func TestRestoreLocalAfterDeletion(t *testing.T) {
	b, place := started(t, "10ms")
	b.must(os.RemoveAll(b.data))
	if r := b.restore("--local --yes"); r.Snapshot == "" || len(r.OldData) > 0 {
		t.Errorf("got %+v", r)
	}
	b.wantKeys("/a")

	// The server begins an empty store while the old backup is away. The new backup is not the one to restore.
	former := nodetest.AwaitBackup(t, place, 2).ID
	b.systemctl("stop")
	b.must(os.RemoveAll(b.data))
	away := filepath.Join(t.TempDir(), "away")
	b.must(os.Rename(place+"/continuous", away))
	b.systemctl("start")
	nodetest.AwaitBackup(t, place, 1)
	b.must(os.CopyFS(place+"/continuous", os.DirFS(away)))
	await.Success(t, "the refusal", func(context.Context) error {
		if _, _, all := b.try("restore --local"); !strings.Contains(all, "may have begun the store") {
			return errors.New(all)
		}
		return nil
	})
	b.restore(fmt.Sprint("--local --yes --backup-store ", former))
	b.wantKeys("/a")
}

func TestRestoreLocalOnPostgres(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	b, _ := started(t, "10ms", "KEELSON_DATASTORE="+db.URL("postgres"))
	_, _, refusal := b.try("restore --local --yes")
	statement := regexp.MustCompile("DO .*").FindString(refusal)
	if statement == "" || len(b.Calls()) != 1 {
		t.Fatalf("calls %q, and:\n%s", b.Calls(), refusal)
	}
	b.systemctl("stop")
	_, err := db.Query(t.Context(), statement)
	b.must(err)
	b.run("restore --local --yes", 0, "Start the other servers", "The server is serving.")
	b.wantKeys("/a")
}

// withPKI returns a machine with the settings of init or join, but without their certificates.
func withPKI(t *testing.T, name, shared string) (_ *box, dir string, _ pki.Self) {
	b := newBox(t)
	b.url, dir = strings.Replace(b.url, "http", "https", 1), b.Root+"/var/lib/keelson/pki"
	b.tls = fmt.Sprintf(" --cacert %s/ca.crt --cert %[1]s/admin.crt --key %[1]s/machine.key", dir)
	self := pki.Self{Name: name, Address: trust.Address{ClientURL: b.url, PeerURL: "https://" + ports.Address(t)}}
	file := b.Root + "/etc/keelson/keelson.yaml"
	b.must(os.MkdirAll(dir, 0o700))
	b.must(os.WriteFile(file, fmt.Appendf(nil, "name: %s\ndata-dir: %s\npki-dir: %s\nlisten-client-urls: %s\nadvertise-client-urls: %[4]s\n"+
		"initial-advertise-peer-urls: %s\nheartbeat-interval: 20\nelection-timeout: 300\n%s", name, b.data, dir, b.url, self.PeerURL, shared), 0o600))
	b.must(os.WriteFile(b.Root+"/etc/keelson/keelson.env", []byte("ETCD_NAME=\nETCD_DATA_DIR=\nETCD_CONFIG_FILE="+file), 0o600))
	return b, dir, self
}

func TestRestoreLocalWithPKI(t *testing.T) {
	slow.Test(t)
	place := t.TempDir()
	shared := "backup-to: " + place + "\nbackup-continuous: 10ms\nrestore-if-empty: true\nwitness: " + t.TempDir()
	a, dir, self := withPKI(t, "a", shared)
	a.must(pki.Founder{Dir: dir, Self: self}.Found(t.Context()))
	a.systemctl("start")
	a.client("put /a 1")
	nodetest.AwaitBackup(t, place, 2)
	a.run("restore --local --yes", 0, "Saved what the server has", "join tokens are now invalid", "The server is serving.")

	token, err := trust.ParseToken(a.run("member invite", 0))
	a.must(err)
	b, dir, self := withPKI(t, "b", shared)
	newcomer := pki.Newcomer{Dir: dir, Self: self, Token: token}
	_, _, err = newcomer.Claim(t.Context())
	a.must(err)
	_, err = newcomer.Enroll(t.Context())
	a.must(err)
	b.systemctl("start")
	b.client("put /b 1")
	b.run("restore --local --yes --to 2", 1, "a is a member of cluster", "stop the server on a:\n  systemctl stop keelson")
	b.systemctl("stop")
	a.systemctl("stop")
	b.run("restore --local --yes --to 2", 0, "the cluster has 1 of its 2 members")
	a.run("restore --local --yes --rejoin", 0, "The old data is in")
	a.wantKeys("/a")
	b.wantKeys("/a")
}

// A server exits if it has --standby-of, and data that are no standby's.
func TestRestoreLocalOfAStandby(t *testing.T) {
	slow.Test(t)
	source, place := "http://"+nodetest.ServeNode(t, "--listen-peer-urls="+nodetest.FreeURL(t)), t.TempDir()
	b := newBox(t, "KEELSON_STANDBY_OF="+source, backupTo(place, "10ms"))
	b.systemctl("start")
	b.client("put /a 1")
	nodetest.AwaitBackup(t, place, 2)
	b.run("restore --local --yes", 1, "Remove standby-of", "keelson.env")
	b.wantKeys("/a")

	b.client("cutover --yes")
	b.client("put /b 1")
	nodetest.AwaitBackup(t, place, 3)
	if !b.restore("--local --yes").Serves {
		t.Error("the server does not serve a moment after the cutover")
	}
	b.wantKeys("/a /b")
}
