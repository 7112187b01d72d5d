package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/migrate"
)

func TestMigrate(t *testing.T) {
	dir := store(t, put("a", 2), put("b", 3))
	base := t.TempDir()
	snapshot, state := filepath.Join(base, "snapshot"), filepath.Join(base, "state.db")
	o := run(t, nil, "migrate", "--from", dir, "--to", "snapshot:"+snapshot)
	if o.code != 0 || o.stderr != "" || !strings.Contains(o.stdout, "revision 3, never compacted, 2 keys, 2 changes") || !strings.Contains(o.stdout, "\nequal: all revisions") || strings.Contains(o.stdout, "LOST") {
		t.Errorf("unexpected result: %+v", o)
	}
	o = run(t, nil, "migrate", "--from", snapshot, "--to", "kine+sqlite:"+state, "--json")
	lines := strings.Split(strings.TrimSpace(o.stdout), "\n")
	var plan struct{ Plan migrate.Plan }
	var proof struct{ Proof migrate.Proof }
	if len(lines) != 2 {
		t.Fatalf("unexpected result: %+v", o)
	}
	if err := json.Unmarshal([]byte(lines[0]), &plan); err != nil || plan.Plan.Source.Keys != 2 || len(plan.Plan.Kept) == 0 {
		t.Errorf("want a plan that keeps 2 keys, got error %v and line %s", err, lines[0])
	}
	if err := json.Unmarshal([]byte(lines[1]), &proof); err != nil || proof.Proof.Source != proof.Proof.Target || proof.Proof.Target.Keys != 2 || o.code != 0 {
		t.Errorf("want exit code 0 and a proof of 2 equal keys, got error %v and line %s", err, lines[1])
	}
	o = run(t, nil, "migrate", "--from", snapshot, "--to", "kine+sqlite:"+state)
	if o.code != 1 || !strings.Contains(o.stderr, "the table kine exists already") {
		t.Errorf("existing target: got %+v, want a refusal", o)
	}
}

// TestMigrateLoss checks that an expected data loss is printed, and that the migration then needs --yes.
func TestMigrateLoss(t *testing.T) {
	second := put("a", 3)
	second.Meta = append([]byte{3, 0, 1, 2, 0, 1}, "a"...) // created at revision 2, version 2
	dir := store(t, put("a", 2), second)
	state := filepath.Join(t.TempDir(), "state.db")
	args := []string{"migrate", "--from", dir, "--to", "kine+sqlite:" + state}
	if o := run(t, nil, args...); o.code != 1 || !strings.Contains(o.stdout, "LOST  versions") || !strings.Contains(o.stderr, "nothing was written") {
		t.Errorf("unexpected result: %+v", o)
	}
	if o := run(t, nil, append(args, "--dry-run")...); o.code != 0 || !strings.Contains(o.stdout, "LOST  versions") {
		t.Errorf("unexpected result: %+v", o)
	}
	if _, err := os.Stat(state); err == nil {
		t.Error("the target was written without --yes")
	}
	if o := run(t, nil, append(args, "--yes")...); o.code != 0 || !strings.Contains(o.stdout, "\nequal: ") {
		t.Errorf("unexpected result: %+v", o)
	}
}

// TestMigrateCheck checks that --check reports a missing key, but accepts a target that was written to after the migration.
func TestMigrateCheck(t *testing.T) {
	source, other := store(t, put("a", 2), put("b", 3)), store(t, put("a", 2), put("c", 3))
	o := run(t, nil, "migrate", "--check", "--from", source, "--to", "dir:"+store(t, put("a", 2), put("b", 3), put("c", 4)))
	if o.code != 0 || o.stderr != "" || !strings.Contains(o.stdout, "\n2 keys are equal; ") || !strings.Contains(o.stdout, "\ncomplete: ") {
		t.Errorf("unexpected result: %+v", o)
	}
	o = run(t, nil, "migrate", "--check", "--from", source, "--to", other)
	if o.code != 1 || !strings.Contains(o.stdout, `MISSING  "b"`) || !strings.Contains(o.stdout, `EXTRA  "c"`) || strings.Contains(o.stdout, "complete") {
		t.Errorf("unexpected result: %+v", o)
	}
	o = run(t, nil, "migrate", "--check", "--json", "--from", source, "--to", other)
	var found struct{ Check migrate.Comparison }
	if err := json.Unmarshal([]byte(o.stdout), &found); err != nil || o.code != 1 || !slices.Equal(found.Check.Missing, []string{"b"}) || found.Check.Equal != 1 {
		t.Errorf("want exit code 1, one equal key and b missing; got error %v and output %+v", err, o)
	}
	if o := run(t, nil, "migrate", "--check", "--from", source, "--to", "dir:"+filepath.Join(t.TempDir(), "none")); o.code != 2 {
		t.Errorf("got %+v, want exit code 2", o)
	}
}

func TestMigrateUsage(t *testing.T) {
	for want, args := range map[string][]string{
		"--from and --to are required":    {"--from", "x"},
		"no such file":                    {"--from", filepath.Join(t.TempDir(), "x"), "--to", "dir:y"},
		"does not say what to create":     {"--from", "http://127.0.0.1:1", "--to", "y"},
		"unexpected argument":             {"--from", "http://127.0.0.1:1", "--to", "dir:y", "z"},
		"--wal-dir can only be used with": {"--from", "http://127.0.0.1:1", "--to", "dir:y", "--wal-dir", "z"},
		"initial-advertise-peer-urls":     {"--from", "http://127.0.0.1:1", "--to", "dir:y", "--initial-advertise-peer-urls", "z"},
		"no flag --form":                  {"--form", "x"},
	} {
		if o := run(t, nil, append([]string{"migrate"}, args...)...); o.code != 2 || !strings.Contains(o.stderr, want) {
			t.Errorf("%q: got %+v, want a usage error that names the mistake", args, o)
		}
	}
	if o := run(t, nil, "migrate", "--help"); o.code != 0 || !strings.Contains(o.stdout, "--renumber") || o.stderr != "" {
		t.Errorf("unexpected result: %+v", o)
	}
}
