package cli

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

func TestHelpFitsOneScreen(t *testing.T) {
	got := run(t, nil, "help")
	if got.code != 0 || len(lines(got.stdout)) > 23 || widest(got.stdout) > 80 {
		t.Errorf("the help does not fit 80 by 24:\n%s", got.stdout)
	}
	for _, c := range children("") {
		if c.Brief == "" || !regexp.MustCompile(`(?m)  `+c.Name+` +`+regexp.QuoteMeta(c.Brief)+`(  |$)`).MatchString(got.stdout) {
			t.Errorf("the help lacks %s", c.Name)
		}
	}
	for _, args := range []string{"--help", "-h", "serve --help", "help serve"} {
		if got := run(t, nil, strings.Fields(args)...); got.code != 0 || !hasAll(got.stdout, "--initial-cluster", "--backup-to", "http://localhost:2380") {
			t.Errorf("%s lacks the server's flags: %+v", args, got)
		}
	}
}

func widest(text string) (width int) {
	for _, line := range lines(text) {
		width = max(width, utf8.RuneCountInString(line))
	}
	return width
}

func TestHelpAndUsageOfEachCommand(t *testing.T) {
	for _, c := range allCommands() {
		words := strings.Fields(c.Name)
		help := run(t, nil, append(words, "--help")...)
		start := regexp.MustCompile(`^[A-Z][^.\n]+\.\n\n(  keelson ` + c.Name + `\b.*\n){2}\n`)
		if help.code != 0 || help.stderr != "" || !start.MatchString(help.stdout) {
			t.Errorf("%s --help: got %+v, want one sentence and two examples first", c.Name, help)
		}
		for _, line := range lines(help.stdout) {
			if widest(line) > helpWidth {
				t.Errorf("%s --help has a long line: %s", c.Name, line)
			}
		}
		if other := run(t, nil, append([]string{"help"}, words...)...); other != help {
			t.Errorf("help %s: %+v", c.Name, other)
		}
		got := run(t, nil, append(words, "--nonsense")...)
		if got.code != 2 || got.stdout != "" || !hasAll(got.stderr, "keelson: "+c.Name+": ", "-nonsense", "'keelson "+c.Name) {
			t.Errorf("%s --nonsense: got %+v, want a usage error", c.Name, got)
		}
	}
	for _, args := range []string{"get a", "history a", "rewind --prefix=a --to=5", "snapshot save f", "backup --backup-to=" + t.TempDir()} {
		if o := run(t, nil, append(strings.Fields(args), "--cert=c")...); o.code != 2 || !strings.Contains(o.stderr, "--cert and --key must be given together\nSee 'keelson ") {
			t.Errorf("%s: got %+v, want a usage error about --cert and --key", args, o)
		}
	}
}

// An example or a line of usage has only flags that its command has.
func TestExamplesHaveRealFlags(t *testing.T) {
	for _, c := range allCommands() {
		for _, line := range append(usageLines(c), c.Examples[:]...) {
			named, _ := lookup(strings.Fields(line)[1:])
			for _, name := range regexp.MustCompile(`--[a-z0-9-]+`).FindAllString(line, -1) {
				if !slices.Contains(longFlags(named), name) {
					t.Errorf("%q: keelson %s does not offer %s", line, named.Name, name)
				}
			}
		}
	}
}

func TestUnknownCommands(t *testing.T) {
	for args, says := range map[string]string{
		"help foo": `there is no command "foo"`, "foo": `there is no command "foo"`, "defrag --cluster": "Use 'etcdctl defrag'",
		"endpoint health": "Use 'etcdctl endpoint'", "member update 1": "Use 'etcdctl member update'", "backup restore": "'keelson restore'?",
		"downgrade --data-dir d": "restore the snapshot",
	} {
		if got := run(t, nil, strings.Fields(args)...); got.code != 2 || !strings.Contains(got.stderr, says) || got.stdout != "" {
			t.Errorf("%s: got %+v, want %q", args, got, says)
		}
	}
}

// A command with a flag that a server has too must be able to take it from that server.
func TestEveryCommandWithSettingsHasLocal(t *testing.T) {
	serve, _ := lookup([]string{"serve"})
	settings := append(serve.FlagNames(), "endpoints", "admin-socket")
	for _, c := range allCommands() {
		if c.Foreign != nil || slices.Contains([]string{"migrate", "init", "join"}, c.Name) { // migrate has two stores, and the others have none yet
			continue
		}
		names := c.FlagNames()
		if i := slices.IndexFunc(names, func(name string) bool { return slices.Contains(settings, name) }); i >= 0 && !slices.Contains(names, "local") {
			t.Errorf("keelson %s has --%s, but lacks --local", c.Name, names[i])
		}
	}
}

// TestSameWordsEverywhere holds each command of the table to the rules that all share.
func TestSameWordsEverywhere(t *testing.T) {
	client := strings.Fields("cacert cert key user password password-file dial-timeout command-timeout keepalive-time keepalive-timeout insecure-skip-tls-verify")
	printNoResult := []string{"serve", "kine", "host", "help", "completion"}
	readThePast := []string{"restore", "at", "history", "rewind", "repair", "migrate", "store restore"}
	// A new command must offer a preview, or be listed here. To set a value does not count as destroying the old one.
	destroyNothing := append([]string{
		"get", "put", "watch", "top", "size", "quota set", "quota list", "member list", "member add", "member promote",
		"store create", "store list", "store show", "store set", "store suspend", "store resume", "backup list", "backup verify",
		"history", "at", "snapshot save", "snapshot status", "snapshot restore", "check", "version",
		"status", "backup heal", "store heal", "member invite", "cert issue", "cert list",
	}, printNoResult...)
	for _, c := range allCommands() {
		names, want := c.FlagNames(), []string{}
		runs := c.NewRunner != nil || c.Foreign != nil
		if runs && !slices.Contains(destroyNothing, c.Name) {
			want = append(want, "dry-run")
			if !slices.Contains(names, "apply") && !strings.Contains(c.Examples[0]+c.Examples[1], "--dry-run") {
				t.Errorf("no example of keelson %s has --dry-run", c.Name)
			}
		}
		if runs && !slices.Contains(printNoResult, c.Name) {
			want = append(want, "write-out", "json")
		}
		if slices.Contains(names, "cacert") {
			want = append(want, client...)
		}
		if slices.Contains(readThePast, c.Name) {
			want = append(want, "from", "timeline", "backup-store", "backup-identity-file", "backup-s3-endpoint")
		}
		for _, name := range want {
			if !slices.Contains(names, name) {
				t.Errorf("keelson %s lacks --%s", c.Name, name)
			}
		}
		if lastWord(c) == "list" || slices.Contains([]string{"get", "history", "size", "top"}, c.Name) {
			if got := run(t, nil, strings.Fields(c.Name+" -w table --help")...); got.code != 0 {
				t.Errorf("keelson %s -w table: %s", c.Name, got.stderr)
			}
		}
	}
}
