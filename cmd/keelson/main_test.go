package main

import (
	"strings"
	"testing"
)

func TestHelpAndUsageOfEachCommand(t *testing.T) {
	for _, name := range []string{"get", "put", "del", "watch", "check", "repair", "snapshot save", "snapshot status", "snapshot restore", "history", "rewind", "migrate", "backup", "downgrade", "at", "top", "quota set", "quota list", "quota remove",
		"member list", "member add", "member remove", "member promote", "member resize", "member recover", "member accept",
		"store create", "store list", "store show", "store set", "store suspend", "store resume", "store delete", "store restore",
		"store accept", "datastore accept", "backup accept"} {
		words := strings.Fields(name)
		if o := run(t, nil, append(words, "--help")...); o.code != 0 || !strings.HasPrefix(o.stdout, "Usage:\n\n  keelson "+name) || o.stderr != "" {
			t.Errorf("%s --help: got %+v, want the help text", name, o)
		} else if other := run(t, nil, append([]string{"help"}, words...)...); other != o {
			t.Errorf("help %s: %+v", name, other)
		}
		want := output{2, "", "keelson: " + name + ": flag provided but not defined: -nonsense\nSee 'keelson " + name + " --help'.\n"}
		if o := run(t, nil, append(words, "--nonsense")...); o != want {
			t.Errorf("%s --nonsense: got %+v, want a usage error", name, o)
		}
	}
	for _, args := range []string{"get a", "history a", "rewind --prefix=a --to=5", "snapshot save f", "backup --backup-dir=d"} {
		if o := run(t, nil, append(strings.Fields(args), "--cert=c")...); o.code != 2 || !strings.Contains(o.stderr, "--cert and --key must be given together\nSee 'keelson ") {
			t.Errorf("%s: got %+v, want a usage error about --cert and --key", args, o)
		}
	}
}

func TestHelpOfUnknownCommand(t *testing.T) {
	if o := run(t, nil, "help", "foo"); o.code != 2 || !strings.Contains(o.stderr, `there is no command "foo"`) || o.stdout != "" {
		t.Errorf("unexpected result: %+v", o)
	}
	if o := run(t, nil, "help", "get"); o.code != 0 || !strings.Contains(o.stdout+o.stderr, "keelson get") {
		t.Errorf("unexpected result: %+v", o)
	}
}
