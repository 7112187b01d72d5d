package datacmd

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

// TestMigrateSecrets checks that passwords can come from files and environment variables.
func TestMigrateSecrets(t *testing.T) {
	p := &command.Program{Environ: []string{"ETCDCTL_USER=ann", "ETCDCTL_PASSWORD=secret", "ETCDCTL_CACERT=ca", "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true"}}
	c, err := parseMigrate(p, []string{"--from", "https://h:1", "--to", "kine+mysql://u@tcp(h)/d", "--cert", "c", "--to-password-file", "f"})
	if err != nil {
		t.Fatal(err)
	}
	want := etcdclient.Defaults()
	want.CAFile, want.CertFile, want.User, want.SkipVerify, want.Plain = "ca", "c", "ann:secret", true, false
	if c.opts.Client.Options != want || c.opts.To.PasswordFile != "f" || c.opts.From.PasswordFile != "" {
		t.Errorf("unexpected result: %+v", c.opts)
	}
	c, err = parseMigrate(p, []string{"--from", "https://h:1", "--to", "https://h:2", "--user", "bob:x", "--to-user", "carl:y"})
	if err != nil || c.opts.Client.User != "bob:x" || c.opts.TargetClient.User != "carl:y" || c.opts.TargetClient.CAFile != "" {
		t.Errorf("got options %+v and error %v, want separate credentials for source and target", c.opts, err)
	}
	if _, err := parseMigrate(p, []string{"--from", "https://h:1", "--to", "dir:x", "--from-password-file", "f"}); err == nil {
		t.Error("got no error for a missing password file")
	}
}

// TestMigrateUsers checks which user and password each server gets.
func TestMigrateUsers(t *testing.T) {
	secret := func(password string) (path string) {
		path = filepath.Join(t.TempDir(), "password")
		if err := os.WriteFile(path, []byte(password+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	x, y, empty := secret("x:1"), secret("y"), secret("")
	exported := []string{"ETCDCTL_USER=ann", "ETCDCTL_PASSWORD=secret"}
	both, out, in := []string{"--from", "https://h:1", "--to", "http://h:2"}, []string{"--from", "https://h:1", "--to", "snapshot:s"}, []string{"--from", x, "--to", "http://h:2"}
	for _, c := range []struct {
		environ, args, more []string
		from, to            string
		refused             string
	}{
		{environ: exported, args: both, from: "ann:secret"},
		{environ: exported, args: in, from: "ann"}, // no password is added, because the source is a file
		{environ: []string{"ETCDCTL_USER=ann:secret"}, args: both, from: "ann:secret"},
		{environ: []string{"ETCDCTL_USER=ann"}, args: both, refused: "user ann has no password"},
		{environ: []string{"ETCDCTL_USER=ann"}, args: both, more: []string{"--from-password-file", x}, from: "ann:x:1"},
		{environ: exported, args: both, more: []string{"--user", "bob"}, from: "bob:secret", to: "bob:secret"},
		{environ: exported, args: both, more: []string{"--user", ""}},
		{environ: exported, args: in, more: []string{"--user", "bob"}, from: "bob", to: "bob:secret"},
		{environ: exported, args: both, more: []string{"--to-user", "carl"}, refused: "user carl has no password"},
		{environ: exported, args: both, more: []string{"--to-user", "carl", "--to-password-file", y}, from: "ann:secret", to: "carl:y"},
		{environ: exported, args: both, more: []string{"--to-password-file", y}, refused: "no user name"},
		{args: both, more: []string{"--user", "bob", "--from-password-file", x}, from: "bob:x:1", to: "bob:x:1"},
		{args: both, more: []string{"--user", "bob", "--from-password-file", x, "--to-password-file", y}, from: "bob:x:1", to: "bob:y"},
		{args: out, more: []string{"--user", "bob", "--from-password-file", x}, from: "bob:x:1", to: "bob"},
		{args: both, more: []string{"--user", "bob:x", "--from-password-file", x}, refused: "user bob has two passwords"},
		{environ: []string{"ETCDCTL_USER=ann", "ETCDCTL_PASSWORD_FILE=" + y}, args: both, from: "ann:y"},
		{args: in, more: []string{"--user", "bob", "--password-file", y}, from: "bob:y", to: "bob:y"},
		{args: both, more: []string{"--user", "bob", "--password", "z"}, from: "bob:z", to: "bob:z"},
		{args: both, more: []string{"--user", "bob:"}, refused: "user bob has no password"},
		{args: both, more: []string{"--user", ":x"}, refused: "no user name"},
		{args: in, more: []string{"--to-user", "carl", "--to-password-file", empty}, refused: "user carl has no password"},
		{args: in, more: []string{"--to-user", "carl", "--to-password-file", empty + "none"}, refused: "no such file"},
	} {
		p := &command.Program{Environ: c.environ}
		got, err := parseMigrate(p, append(slices.Clone(c.args), c.more...))
		switch {
		case c.refused != "":
			if err == nil || !strings.Contains(err.Error(), c.refused) || strings.Contains(err.Error(), "secret") {
				t.Errorf("case %q: got %v, want the refusal without the password", c, err)
			}
		case err != nil || got.opts.Client.User != c.from || got.opts.TargetClient.User != c.to:
			t.Errorf("case %q: got error %v and command %+v", c, err, got)
		}
	}
}

func parseMigrate(p *command.Program, args []string) (*migrateCommand, error) {
	c, f := new(migrateCommand), command.NewFlags(p)
	c.Define(f)
	if _, err := f.Parse(args); err != nil {
		return nil, err
	}
	return c, c.complete(f)
}
