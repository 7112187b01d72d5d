package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// sickStore is a store as its operator sees it.
type sickStore struct {
	t       *testing.T
	flags   string // of a client
	metrics string // the address; empty for a hosted store
}

func sickAt(t *testing.T, address string) sickStore {
	return sickStore{t, " --dial-timeout=1m --endpoints=" + address, address}
}

func (s sickStore) want(code int, args string, texts ...string) {
	s.t.Helper()
	expectOutput(s.t, code, args+s.flags, texts...)
}

// condition returns what keelson status says about damage. answered is false if it has reached no server.
func (s sickStore) condition() (text, command string, answered bool) {
	o := run(s.t, nil, strings.Fields("status -w json"+s.flags)...)
	var status struct {
		Error      string
		Conditions []struct{ Name, Text, Remedy, Command string }
	}
	assert.OK(s.t, json.Unmarshal([]byte(o.stdout), &status))
	for _, c := range status.Conditions {
		if c.Name == "damaged_value" {
			assert.Equal(s.t, o.code, 1)
			return c.Text + ". " + c.Remedy, c.Command, true
		}
	}
	return "", "", status.Error == ""
}

// awaitDamage returns the command of the remedy.
func (s sickStore) awaitDamage(texts ...string) (command string) {
	s.t.Helper()
	await.Until(s.t, fmt.Sprintf("the condition with %q", texts), func() bool {
		var text string
		text, command, _ = s.condition()
		return hasAll(text, texts...)
	})
	s.awaitMetric(1)
	return strings.TrimPrefix(command, "keelson ")
}

func (s sickStore) awaitSound() {
	s.t.Helper()
	await.Until(s.t, "the end of the condition", func() bool {
		text, _, answered := s.condition()
		return answered && text == ""
	})
	s.awaitMetric(0)
}

func (s sickStore) awaitMetric(value float64) {
	if s.metrics != "" {
		awaitCondition(s.t, s.metrics, "damaged_value", value)
	}
}

// awaitGet repeats a read, because a starved server may take longer to heal than a read waits.
func (s sickStore) awaitGet(args, text string) {
	s.t.Helper()
	await.Until(s.t, args+" with "+text, func() bool {
		o := run(s.t, nil, strings.Fields("get "+args+s.flags)...)
		return strings.Contains(o.stdout+o.stderr, text)
	})
}

func startSick(t *testing.T, m nt.Members, flags ...string) (_ sickStore, stop func()) {
	var nodes []*nt.Node
	var stops []func()
	for i := range m.Names {
		n, stop := m.StartOne(t, i, flags...)
		nodes, stops = append(nodes, n), append(stops, stop)
	}
	for _, n := range nodes {
		nt.AwaitReady(t, n)
	}
	return sickAt(t, nodes[0].Address()), func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// damagedAfter is like damagedMembers, but the members run once with the flags while they are intact.
func damagedAfter(t *testing.T, count int, whileIntact func(sickStore), flags ...string) nt.Members {
	m := damagedMembers(t, count)
	for _, dir := range m.Dir {
		path := nt.Must[string](t)(datadir.DatabasePath(dir))
		assert.OK(t, os.WriteFile(path, bytes.ReplaceAll(contents(t, path), []byte("replicas=9"), []byte("replicas=1")), 0o600))
	}
	s, stop := startSick(t, m, flags...)
	whileIntact(s)
	stop()
	for _, dir := range m.Dir {
		changeByte(t, dir)
	}
	return m
}

const currentWeb = `the current value of key "app/web" at revision 3`

func TestHealFromOwnBackup(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	recipient, key := agetest.Key(t)
	for name, c := range map[string]struct {
		members int
		flags   []string
	}{
		"encrypted":   {1, []string{"--backup-recipient=" + recipient, "--backup-identity-file=" + key}},
		"all members": {2, nil},
	} {
		t.Run(name, func(t *testing.T) {
			place := t.TempDir()
			flags := append(continuousIn(place), c.flags...)
			m := damagedAfter(t, c.members, func(sickStore) { nt.AwaitBackup(t, place, 4) }, flags...)
			s, stop := startSick(t, m, flags...)
			s.awaitGet("app/ --prefix", "replicas=1")
			s.awaitSound()
			s.want(1, "status", "data_replaced")
			stop()
			expectOutput(t, 0, "check --data-dir "+m.Dir[0], "revision 4")
			s, _ = startSick(t, m, flags...)
			s.want(1, "status", "data_replaced")
		})
	}
}

func TestHealRefusesUselessKey(t *testing.T) {
	recipient, _ := agetest.Key(t)
	_, other := agetest.Key(t)
	for file, text := range map[string]string{other: "has no secret key", other + "x": "no such file", t.TempDir(): "regular file"} {
		flags := append(continuousIn(t.TempDir()), "--backup-recipient="+recipient, "--backup-identity-file="+file)
		_, err := nt.NewMembers(t, 1).Open(t, 0, config.ClusterStateNew, flags...)
		assert.Fails(t, err, text)
	}
}

func TestHealWithoutKey(t *testing.T) {
	slow.Test(t)
	operator.Demand(t, "damaged_value")
	t.Parallel()
	recipient, key := agetest.Key(t)
	place := t.TempDir()
	flags := append(continuousIn(place), "--backup-recipient="+recipient)
	m := damagedAfter(t, 1, func(sickStore) { nt.AwaitBackup(t, place, 4) }, flags...)
	s, stop := startSick(t, m, flags...)
	s.want(1, "get app/web", aboutWeb)
	s.awaitDamage(currentWeb, "has no key")
	stop()

	s, _ = startSick(t, m, flags...) // no client reads the value again
	s.awaitDamage(currentWeb, "has no key")
	s.want(1, "backup heal --from "+place, "still damaged", "--backup-identity-file")
	var status struct{ Conditions []struct{ Plan remedy.Plan } }
	assert.OK(t, json.Unmarshal([]byte(run(t, nil, strings.Fields("status -w json"+s.flags)...).stdout), &status))
	operator.Follow(t, "damaged_value", status.Conditions[0].Plan[0], operator.Hands{remedy.ActionRun: func(step remedy.Step, _ string) {
		expectOutput(t, 0, strings.Replace(step.Words[1:].String(), "KEY_FILE", key, 1), `healed: key "app/web" at revision 3`)
	}})
	s.awaitSound()
	s.want(0, "get app/web --rev 3", "replicas=1")
	await.Until(t, "the removal of the note", func() bool {
		_, err := os.Stat(filepath.Join(m.Dir[0], "member", "suspects"))
		return os.IsNotExist(err)
	})
}

func TestHealFromScheduledSnapshot(t *testing.T) {
	t.Parallel()
	place := t.TempDir()
	m := damagedAfter(t, 1, func(s sickStore) { s.want(0, "backup --backup-to "+place) })
	s, _ := startSick(t, m, "--backup-to="+place, "--backup-schedule=0 0 29 2 *")
	s.want(1, "get app/web", aboutWeb)
	remedy := s.awaitDamage(currentWeb, "the value from the backup")
	s.want(0, "del app/web")
	s.awaitDamage("the value from the backup", "keelson reclaim --up-to=5")
	nt.Users(t, s.metrics, "ann")
	expectOutput(t, 1, remedy+" --user=ann:ann", "permission denied")
	expectOutput(t, 0, remedy+" --user=root:root", "healed")
	s.flags += " --user=root:root"
	s.awaitSound()
}

func TestHealWithoutBackup(t *testing.T) {
	t.Parallel()
	s, _ := startSick(t, damagedMembers(t, 1), "--history-retention=1h")
	s.want(1, "get app/web", aboutWeb)

	// Another store has the same key at the same revision.
	other, file := sickAt(t, serveKeys(t)), filepath.Join(t.TempDir(), "other.db")
	other.want(0, "put app/db replicas=2")
	other.want(0, "put app/web replicas=7")
	other.want(0, "snapshot save "+file)
	s.want(1, "backup heal --from "+file, "still damaged", "no value that matches the stored checksum")

	if command := s.awaitDamage(currentWeb, "no intact copy", "backup heal", "keelson del", "for good"); command != "" {
		t.Errorf("the status offers %q, although the value may still be saved", command)
	}
	s.want(0, "del app/web")
	s.want(0, "get app/ --prefix", "replicas=3")
	s.want(0, "put app/db replicas=4")
	remedy := s.awaitDamage(`the old value of key "app/web" at revision 3`)
	s.want(2, "reclaim --up-to=0", "at least 1")
	s.want(1, "reclaim --up-to=7", "the store is at 6")
	expectOutput(t, 0, remedy+" --dry-run", "Would compact up to revision 5.")
	expectOutput(t, 0, remedy, "Compacted up to revision 5.")
	expectOutput(t, 0, remedy, "Compacted nothing.")
	s.want(0, "get app/db --rev 5", "replicas=2")
	s.awaitSound()
	s.want(0, "snapshot save "+file+"2")
}

func TestHealOnPostgres(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	sql := func(t *testing.T, format string, args ...any) {
		nt.Must[string](t)(db.Query(nt.Patient(t), fmt.Sprintf(format, args...)))
	}
	const spoil = `UPDATE %q.log SET value = 'replicas=9' WHERE value IN ('replicas=1', 'replicas=2')`
	start := func(t *testing.T, name string, flags ...string) (sickStore, func()) {
		opts := nt.EqualOptions(t, db.URL("postgres"), slices.Concat(flags, []string{"--datastore-name=" + name})...)
		n := nt.Must[*nt.Node](t)(nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler)))
		stop := nt.Run(t, n)
		nt.AwaitReady(t, n)
		return sickAt(t, n.Address()), stop
	}

	t.Run("an old version before the newest base", func(t *testing.T) {
		place := t.TempDir()
		s, stop := start(t, "old", continuousIn(place)...)
		nt.AwaitBackup(t, place, 1)
		s.want(0, "put app/web replicas=1")
		s.want(0, "put app/web replicas=2")
		nt.AwaitBackup(t, place, 3)
		stop()
		recipient, key := agetest.Key(t) // a new key makes a new base
		flags := append(continuousIn(place), "--backup-recipient="+recipient, "--backup-identity-file="+key)
		s, stop = start(t, "old", flags...)
		s.want(0, "put app/db replicas=3")
		await.Until(t, "a second base", func() bool {
			bases := nt.AwaitBackup(t, place, 4).Timelines[0].Head().Bases
			return bases[len(bases)-1].ToRev >= 3
		})
		stop()
		sql(t, spoil, "old")

		s, stop = start(t, "old", continuousIn(filepath.Join(key, "no directory"))...)
		s.want(1, "get app/web --rev 2", "is damaged")
		s.want(1, "get app/web", "is damaged")
		s.awaitDamage(currentWeb, "2 entries", "could not repair the value from its backup")
		await.Until(t, "the note", func() bool {
			note, _ := db.Query(t.Context(), `SELECT description FROM pg_description WHERE objoid = '"old".log'::regclass AND objsubid > 0`)
			return len(strings.Fields(note)) == 3
		})
		stop()

		s, _ = start(t, "old", flags...) // no client reads the values again
		nt.AwaitSamples(t, s.metrics, map[string]float64{"keelson_damaged_entries_healed_total": 2})
		s.awaitSound()
		s.want(0, "get app/web --rev 2", "replicas=1")
		s.want(0, "get app/web", "replicas=2")
	})

	t.Run("from the cache", func(t *testing.T) {
		s, _ := start(t, "cached", "--patrol-interval=1s")
		s.want(0, "put app/web replicas=1")
		s.want(0, "get app/web", "replicas=1")
		sql(t, spoil, "cached")
		nt.AwaitSamples(t, s.metrics, map[string]float64{"keelson_damaged_entries_healed_total": 1})
		s.awaitSound()
	})

	t.Run("no value", func(t *testing.T) {
		s, _ := start(t, "meta")
		s.want(0, "put app/web replicas=1")
		s.want(0, "put app/db replicas=2")
		const flip = `UPDATE meta.log SET meta = set_byte(meta, 0, get_byte(meta, 0) # 1) WHERE value = 'replicas=1'`
		sql(t, flip)
		s.want(1, "snapshot save "+filepath.Join(t.TempDir(), "snapshot"), "damaged")
		s.awaitDamage("cannot be read", "may be unable to restart", "keelson restore")
		sql(t, flip)
		s.awaitSound()
	})

	t.Run("hosted", func(t *testing.T) {
		place := t.TempDir()
		h := startHost(t, append(continuousIn(place), "--datastore="+db.URL("postgres"))...)
		info := h.create("red")
		s := sickStore{t: t, flags: fmt.Sprintf(" --dial-timeout=1m --insecure-skip-tls-verify --endpoints=%s --cert=%s/red.pem --key=%[2]s/red.pem", h.url, h.dir)}
		nt.AwaitBackup(t, filepath.Join(place, info.Id), h.put("red", "replicas=1"))
		h.want(0, "", "store suspend red")
		sql(t, spoil, info.Location)
		h.want(0, "", "store resume red")
		s.awaitGet("k", "replicas=1")
		s.awaitSound()
		expectOutput(t, 0, "check --datastore="+db.URL("postgres")+" --datastore-name="+info.Location)
	})
}
