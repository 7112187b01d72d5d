package config

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestStandbyEndpoints(t *testing.T) {
	for _, c := range []struct{ typed, more, want string }{
		{"", "", ""},
		{" HTTPS://a:2379/ , https://b:2379,\n", "", "https://a:2379,https://b:2379"},
		{"b:2379 a:2379 http://b:2379/", "", "http://b:2379,http://a:2379"},
		{"[fd00::1]:2379", "--standby-cacert=ca", "https://[fd00::1]:2379"},
		{"a:2379", "--standby-cert=c --standby-key=k", "https://a:2379"},
		{"Unix:///run/Etcd.sock", "", "unix:///run/Etcd.sock"},
		{"localhost:12379,127.0.0.2:2379", "", "http://localhost:12379,http://127.0.0.2:2379"},
		{"localhost:2379", "--listen-client-urls=http://127.0.0.1:1 --advertise-client-urls=http://localhost:2379", "http://localhost:2379"},
	} {
		o, _, err := Load(Input{Args: strings.Fields(c.more), Environ: []string{"KEELSON_STANDBY_OF=" + c.typed}})
		if got := o.StandbyEndpoints(); err != nil || got != c.want {
			t.Errorf("%q %s: got %q and %v, want %q", c.typed, c.more, got, err, c.want)
		}
	}
}

func TestStandbyRefusals(t *testing.T) {
	const of, everywhere = "--standby-of=a:2379 ", " --listen-client-urls=http://0.0.0.0:1 --advertise-client-urls=http://me:2"
	for args, want := range map[string]string{
		"--standby-of=https://a:2379/registry":       "To move a prefix, use keelson migrate",
		"--standby-of=https://me:s3cret@a:2379":      "authentication on: copy the store with keelson migrate",
		"--standby-of=https://me:s3cret,x@a:2379":    "a user or a password",
		"--standby-of=https://a:2379?pass=s3cret":    "a query",
		"--standby-of=,":                             "has no URL",
		"--standby-of=https://a":                     "needs a port",
		"--standby-of=a:99999":                       "needs a port",
		"--standby-of=postgres://a:5432/db":          "not a client URL",
		"--standby-of=:2379":                         "not a client URL",
		"--standby-of=unix://":                       "not a client URL",
		of + "--sync=relaxed":                        "--sync=relaxed: turn relaxed mode on after the cutover, or copy the store with keelson migrate",
		of + "--initial-root-password-file=f":        "--initial-root-password-file",
		of + "--standby-cert=c":                      "must be given together",
		of + "--standby-key=k":                       "must be given together",
		"--standby-cacert=ca":                        "need --standby-of",
		"--standby-of=http://a:1 --standby-cacert=c": "use https://",
		"--standby-of=a:1,127.0.0.1:2379":            "this server itself",
		"--standby-of=localhost:1" + everywhere:      "this server itself",
		"--standby-of=https://ME:2" + everywhere:     "this server itself",
		"--standby-of=unix:///s --listen-client-urls=unix:///s --advertise-client-urls=http://me:2": "this server itself",
	} {
		o, _, err := Load(Input{Args: strings.Fields(args)})
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(fmt.Sprint(err, o.Settings()), "s3cret") {
			t.Errorf("%s: got %v, want %q and no secret", args, err, want)
		}
	}
	_, _, err := Load(Input{Args: strings.Fields(of), Host: true})
	if err == nil || !strings.Contains(err.Error(), "--standby-of is not possible with keelson host") || !strings.Contains(err.Error(), "keelson migrate") {
		t.Errorf("a host: got %v", err)
	}
}

// A server that ignored the flag would begin an empty store of its own, and serve it to the source's clients.
func TestStandbyIsNeverIgnored(t *testing.T) {
	file := filepath.Join(t.TempDir(), "config.yaml")
	for _, c := range []struct {
		content string
		in      Input
		refused string
	}{
		{content: "standby-of: a:2379\nstandby-cacert: ca\nstandby-cert: c\nstandby-key: k"},
		{content: "stanby-of: a:2379", refused: "must not be ignored"},
		{"name: a", Input{Args: []string{"--standby-of=a:2379"}}, "--standby-of has no effect"},
		{"name: a", Input{Environ: []string{"KEELSON_STANDBY_OF=a:2379"}}, "KEELSON_STANDBY_OF has no effect"},
		{"name: a", Input{Environ: []string{"KEELSON_STANDBY_OFF=a:2379"}}, "must not be ignored"},
	} {
		if err := os.WriteFile(file, []byte(c.content), 0o600); err != nil {
			t.Fatal(err)
		}
		c.in.Args = append(c.in.Args, "--config-file="+file)
		o, _, err := Load(c.in)
		got := fmt.Sprint(o.StandbyEndpoints(), " ", o.StandbyCAFile, " ", o.StandbyCertFile, " ", o.StandbyKeyFile)
		if c.refused == "" && (err != nil || got != "https://a:2379 ca c k") || c.refused != "" && (err == nil || !strings.Contains(err.Error(), c.refused)) {
			t.Errorf("%+v: got %q and %v", c, got, err)
		}
	}
}
