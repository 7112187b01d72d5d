package top

import (
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

func TestFindings(t *testing.T) {
	type server = *fakeServer
	alarm := func(s server, name string) { s.overview.Alarms = []*usagepb.RaisedAlarm{{Type: name}} }
	full := func(s server, old int64) {
		alarm(s, "NOSPACE")
		s.overview.QuotaBytes, s.overview.SizeInUseBytes, s.space[""].Total.OldBytes = 150e6, 150e6, old
	}
	listed := func(s server, text string, names ...condition.Name) {
		var all []condition.Condition
		for _, name := range names {
			all = append(all, condition.Condition{Name: name, Text: text})
		}
		s.overview.HasConditions, s.overview.Conditions = true, health.Messages(all)
	}
	quota := func(s server, bytes, keys int64) {
		prefix := []byte("/registry/secrets/a/")
		s.quotas = []*quotapb.QuotaStatus{{
			Limits: &quotapb.QuotaLimits{Prefix: prefix, Bytes: bytes, Keys: keys}, Use: []*quotapb.QuotaUse{{Prefix: prefix, Bytes: 1_234_000, Keys: 1234}},
		}}
	}
	for _, c := range []struct {
		name, kinds, says string
		change            func(server)
	}{
		{"healthy, in a rollout", "", "", func(server) {}},
		{"corrupt", "corrupt", "CORRUPT is raised.\nkeelson status\n", func(s server) { alarm(s, "CORRUPT") }},
		{"full", "no_space", "the quota is 150 MB", func(s server) { full(s, 0) }},
		{"full of old versions", "no_space old_bytes", "more old versions", func(s server) { full(s, 100e6) }},
		{"full, just compacted", "no_space", "", func(s server) { full(s, 100e6); s.overview.CompactRevision = 90_000 }},
		{"a full disk, a loop and a warning", "disk_full hot_key disk_low", "Text.\nkeelson status\n", func(s server) {
			listed(s, "text", condition.DiskLow, condition.NoBackup, condition.DiskFull)
			s.hot("/registry/configmaps/a/b", "looper", 300)
		}},
		{"the server's list decides", "", "", func(s server) { listed(s, ""); s.overview.Sync.MedianUs = 1e6 }},
		{"a later version's condition", "new", `A b\u001b.`, func(s server) { listed(s, "A\nb\x1b", "new") }},
		{"free space by a low estimate", "free_space", "460 MB of", func(s server) { s.overview.SizeBytes, s.overview.SizeInUseBytes = 500e6, 8192 }},
		{"no leader", "no_leader", "", func(s server) { s.overview.Servers[0].Leader = false }},
		{"nearly full", "nearly_full", "95%", func(s server) { s.overview.SizeBytes, s.overview.SizeInUseBytes = 1.9e9, 1.8e9 }},
		{"full soon", "full_soon", "full in 40 min", func(s server) { s.overview.Growth.FullInMs = 40 * minute }},
		{"a burst in an empty store", "", "", func(s server) { s.overview.Growth.FullInMs = 100 * minute }},
		{"a burst after the start", "", "", func(s server) { s.overview.Growth = &usagepb.Growth{MeasuredMs: 20_000, FullInMs: minute} }},
		{"flood", "new_keys", "maker adds 10 keys a second to /registry/secrets/a/: stop it, or cap the prefix near its present size.\n" +
			"keelson quota set /registry/secrets/a/ --bytes 1.3MB", func(s server) { s.flood("a", "maker") }},
		{"flood that has ended", "", "", func(s server) { s.flood("a", "maker"); s.changes = nil }},
		{"flood by Kubernetes", "", "", func(s server) { s.flood("a", "kube-controller-manager") }},
		{"loop", "hot_key", "keelson quota set /registry/configmaps/a/b --exact --write-rate 1kB/s", func(s server) { s.hot("/registry/configmaps/a/b", "looper", 300) }},
		{"loop that has just begun", "hot_key", "looper", func(s server) { s.hot("/registry/configmaps/a/b", "looper", 50).FirstUnixMs = now - 10_000 }},
		{"loop that has ended", "", "", func(s server) { s.hot("/registry/configmaps/a/b", "looper", 300).LastUnixMs = now - 15_000 }},
		{"status in a rollout", "", "", func(s server) { s.hot("/registry/replicasets/a/b", "kube-controller-manager", 300) }},
		{"flood below a quota", "new_keys", "--bytes 1.3MB --keys 5000", func(s server) { s.flood("a", "maker"); quota(s, 1e9, 5000) }},
		{"flood at its quota", "new_keys", "size.\n\n", func(s server) { s.flood("a", "maker"); quota(s, 1.3e6, 0) }},
		{"loop on a lease", "hot_key", "stop Kubernetes.\n\n", func(s server) { s.hot("/registry/leases/a/b", "looper", 300) }},
		{"loop on a node", "hot_key", "stop Kubernetes.\n\n", func(s server) { s.hot("/registry/minions/a", "looper", 300) }},
		{"encrypted loop", "hot_key", "being deleted.\n\n", func(s server) {
			s.hot("/registry/secrets/a/b", "", 300).Managers = &usagepb.Managers{Sampled: 9, Encrypted: 9}
		}},
		{"encrypted flood", "new_keys", "/registry/secrets/a/ --keys 1234\n", func(s server) {
			s.flood("a", "")
			s.activity.Prefixes[len(s.activity.Prefixes)-1].Managers = &usagepb.Managers{Sampled: 9, Encrypted: 9}
		}},
		{"counter", "", "", func(s server) { s.hot("/counter", "", 300) }},
		{"key like a flag", "hot_key", "--exact --write-rate 1kB/s -- -x", func(s server) { s.hot("-x", "m", 3000) }},
		{"no compaction", "no_compaction", "not been compacted", func(s server) { s.overview.CompactedUnixMs, s.space[""].Total.OldBytes = 0, 200e6 }},
		{"small and never compacted", "", "", func(s server) { s.overview.CompactedUnixMs = 0 }},
		{"old bytes", "old_bytes", "more old versions", func(s server) { s.space[""].Total.OldBytes = 600e6 }},
		{"retained", "retained", "1.1 GB", func(s server) { s.overview.Retained = &usagepb.Retained{RetentionMs: 3_600_000, Bytes: 1.1e9} }},
		{"free space", "free_space", "are free space", func(s server) { s.overview.SizeBytes = 500e6 }},
		{"slow disk", "slow_disk", "takes about 64ms", func(s server) { s.overview.Sync.MedianUs = 64_000 }},
		{"one slow sync", "", "", func(s server) { s.overview.Sync = &usagepb.SyncTime{Count: 20, MedianUs: 1000, P99Us: 1e6} }},
		{"old backup", "old_backup", "5 hours old", func(s server) { s.overview.ScheduledBackup.LastUnixMs = now - 300*minute }},
		{"failed backup", "old_backup", "failed", func(s server) { s.overview.ScheduledBackup.Failing = true }},
		{"no backup yet", "old_backup", "No continuous backup", func(s server) { s.overview.ContinuousBackup = &usagepb.BackupState{InCharge: true} }},
		{"backups are off", "", "", func(s server) { s.overview.ScheduledBackup = nil }},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := healthy(1, 1)
			c.change(s)
			s.overview.LiveBytes, s.overview.OldBytes = s.space[""].Total.Bytes, s.space[""].Total.OldBytes
			var kinds []string
			var text string
			for _, f := range s.report(t).Findings {
				kinds, text = append(kinds, f.Kind), text+f.Text+"\n"+f.Command+"\n"
			}
			if got := strings.Join(kinds, " "); got != c.kinds {
				t.Errorf("got %q, want %q:\n%s", got, c.kinds, text)
			}
			wantAll(t, text, c.says)
		})
	}
}

func TestFullStoreWithPrefix(t *testing.T) {
	s := healthy(1, 1)
	s.overview.Alarms, s.overview.QuotaBytes = []*usagepb.RaisedAlarm{{Type: "NOSPACE"}}, 150e6
	s.space["/a/"] = &usagepb.SpaceResponse{Total: &usagepb.Amount{Keys: 1, Bytes: 9}, Rows: []*usagepb.SpaceRow{{Group: kubeGroup("/a/b/")}}}
	r, err := network{"s1": s}.collector("s1").Collect(t.Context(), Query{Prefix: "/a/", Limit: 1})
	if err != nil {
		t.Fatal(err)
	}
	if got := head(r); !slices.Contains(got, fact{"Full in", "now"}) {
		t.Errorf("the head of a full store is %v", got)
	}
}

var oddNames = []string{"a b", "it's", "$(id)`id`!!", "*", "~", "=x", `a\n`, "\x1b[2J\a", "a\nb\t1", "\u202eabc", "\xff\xfe", "日本語 の", `"q"`, "\u009b\u200b"}

// TestCommandSurvivesTheShell also breaks the line, as a narrow terminal does.
func TestCommandSurvivesTheShell(t *testing.T) {
	var script []string
	for _, line := range (layout{width: 70}).command(remedy.Words(append([]string{"printf", "%s|"}, oddNames...)).String()) {
		if !Name(line.text).plain() {
			t.Errorf("%q is not safe to print", line.text)
		}
		script = append(script, line.text)
	}
	got, err := exec.Command("bash", "-c", strings.Join(script, "\n")).Output()
	if want := strings.Join(oddNames, "|") + "|"; err != nil || string(got) != want || len(script) < 2 {
		t.Errorf("%q: got %q and error %v, want %q", script, got, err, want)
	}
	if got := remedy.Words([]string{"a\x00b"}).String(); got != "" {
		t.Errorf("got %q for a word with NUL, want no command", got)
	}
}

func TestRoundSize(t *testing.T) {
	for n, want := range map[float64]string{0: "1kB", 1001: "2kB", 12_300: "13kB", 999_999: "1MB", 1e6: "1MB", 1_234_000: "1.3MB", 4.01e9: "4.1GB"} {
		got := roundSize(n)
		if size, err := human.ParseSize(got); got != want || err != nil || float64(size) < n {
			t.Errorf("%v: got %s, which parses as %d with error %v; want %s", n, got, size, err, want)
		}
	}
}
