package server_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// comingBack returns the options of a single server with a new data directory, which restores the backup in place.
func comingBack(t *testing.T, place string, more ...string) config.Options {
	t.Helper()
	o, _, err := config.Load(config.Input{Args: slices.Concat(nt.RestoreIfEmptyFlags(place), []string{
		"--data-dir=" + filepath.Join(t.TempDir(), "data"), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1", "--bcrypt-cost=4",
	}, more)})
	assert.OK(t, err)
	return o
}

// backedUp returns a place with the backup of a stopped server that has the key "k".
func backedUp(t *testing.T, more ...string) (place string, store *archive.StoreBackup) {
	t.Helper()
	place = filepath.Join(t.TempDir(), "backup")
	s := nt.Begin(t, comingBack(t, place, more...))
	c := nt.ClientAs(t, "", s.Ready(t).Address())
	nt.AwaitBackup(t, place, 1) // so the key is in a log object
	store = nt.AwaitBackup(t, place, etcdtest.Create(t, c, "k", "v"))
	assert.OK(t, s.Stop())
	return place, store
}

func writeFile(t *testing.T, path, text string) {
	t.Helper()
	assert.OK(t, os.MkdirAll(filepath.Dir(path), 0o700))
	assert.OK(t, os.WriteFile(path, []byte(text), 0o600))
}

// objectsIn returns the paths of a store's objects of one kind.
func objectsIn(place string, s *archive.StoreBackup, kind archive.Kind) (paths []string) {
	line := s.Timelines[0]
	all := slices.Concat(line.Claims, line.Logs)
	for _, b := range line.Bases {
		all = append(all, b.Parts...)
	}
	for _, o := range all {
		if o.Kind == kind {
			paths = append(paths, filepath.Join(place, o.Name()))
		}
	}
	return paths
}

// A server loses its data twice. Each time it comes back with keys, leases and logins, without alarms, and above all earlier revisions.
func TestSecondLossIsRestoredLikeTheFirst(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	ctx, place := await.Context(t), filepath.Join(t.TempDir(), "backup")
	s := nt.Begin(t, comingBack(t, place))
	n := s.Ready(t)
	nt.Users(t, n.Address(), "ann")
	c := nt.ClientAs(t, "root", n.Address())
	lease, err := c.Grant(ctx, 600)
	assert.OK(t, err)
	created := etcdtest.Create(t, c, "leased", "v", clientv3.WithLease(lease.ID))
	id := nt.AwaitBackup(t, place, created).ID

	for loss := range 2 {
		etcdtest.Create(t, c, fmt.Sprint("ann/", loss), "v")
		etcdtest.Create(t, c, "gone", "v")
		_, err = pb.NewMaintenanceClient(c.ActiveConnection()).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 7, Alarm: pb.AlarmType_NOSPACE})
		assert.OK(t, err)
		deleted, err := c.Delete(ctx, "gone")
		assert.OK(t, err)
		last := deleted.Header.Revision
		nt.AwaitBackup(t, place, last)
		assert.OK(t, s.Stop())

		s = nt.Begin(t, comingBack(t, place))
		n = s.Ready(t)
		assert.OK(t, s.Log.Has("alarms_left_out=1"))
		ix := n.Data.Index()
		assert.Equal(t, ix.Rev >= last+lineage.RestoreDistance, true)
		assert.Equal(t, ix.Keys(), int64(2+loss))
		assert.Equal(t, archive.StoreID(ix.Identity().Store), id)
		c = nt.ClientAs(t, "root", n.Address())
		got, err := c.Get(ctx, "leased")
		assert.OK(t, err)
		assert.Equal(t, got.Kvs[0].ModRevision, created)
		left, err := c.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
		assert.OK(t, err)
		assert.Equal(t, fmt.Sprintf("%d %s", left.GrantedTTL, left.Keys), "600 [leased]")
		_, err = c.Get(ctx, "leased", clientv3.WithRev(last))
		assert.Equal(t, err, error(rpctypes.ErrCompacted))
		ann := nt.ClientAs(t, "ann", n.Address())
		assert.Equal(t, etcdtest.Get(t, ann, fmt.Sprint("ann/", loss)), "v")
		_, err = ann.Get(ctx, "leased")
		assert.Equal(t, err, rpctypes.ErrPermissionDenied)
	}
}

func TestReasonsForWaiting(t *testing.T) {
	t.Parallel()
	remove := func(t *testing.T, kinds ...archive.Kind) string {
		place, store := backedUp(t)
		for _, kind := range kinds {
			for _, path := range objectsIn(place, store, kind) {
				assert.OK(t, os.Remove(path))
			}
		}
		return place
	}
	holding := func(name string) func(*testing.T) string {
		return func(t *testing.T) string {
			place := t.TempDir()
			writeFile(t, filepath.Join(place, name), "x")
			return place
		}
	}
	for _, c := range []struct {
		reason string
		place  func(*testing.T) string
		flags  []string
	}{
		{reason: "cannot be read", place: func(t *testing.T) string { return filepath.Join(t.TempDir(), "unmounted", "backup") }},
		{reason: "only scheduled snapshots", place: holding(destination.Snapshot{Cluster: 1, Revision: 2, Time: time.Now()}.Name())},
		{reason: "the rest of a backup", place: holding("continuous/v1/renamed")},
		{reason: "newer format", place: holding("continuous/v2/object")},
		{reason: "Check --backup-store", place: (*testing.T).TempDir, flags: []string{"--backup-store=abc"}},
		{reason: "did not finish its first base", place: func(t *testing.T) string { return remove(t, archive.KindBase, archive.KindLog) }},
		{reason: "objects before that are missing", place: func(t *testing.T) string { return remove(t, archive.KindBase) }},
		{reason: "several stores", place: func(t *testing.T) string {
			place, _ := backedUp(t)
			other, _ := backedUp(t)
			assert.OK(t, os.CopyFS(place, os.DirFS(other)))
			return place
		}},
		{reason: "keelson restore --to", place: func(t *testing.T) string {
			place, store := backedUp(t)
			assert.OK(t, os.Truncate(objectsIn(place, store, archive.KindLog)[0], 20))
			return place
		}},
	} {
		t.Run(c.reason, func(t *testing.T) {
			t.Parallel()
			o := comingBack(t, c.place(t), c.flags...)
			s := nt.Begin(t, o)
			s.Waits(t, c.reason)
			if err := s.Stop(); !errors.Is(err, context.Canceled) {
				t.Errorf("the stop returned %v", err)
			}
			if _, err := os.Stat(o.DataDir); !os.IsNotExist(err) {
				t.Errorf("the data directory was created: %v", err)
			}
		})
	}
}

// The server waits for a disk to be mounted. The traces of earlier starts and of a killed restore are no data.
func TestRestoreWhenThePlaceAppears(t *testing.T) {
	t.Parallel()
	place, _ := backedUp(t)
	mount, wal := filepath.Join(t.TempDir(), "mount"), t.TempDir()
	o := comingBack(t, filepath.Join(mount, "backup"), "--wal-dir="+wal)
	for _, name := range []string{"lost+found/1", "fixtures/client/cert.pem", "member/snap", "restoring/member/keelson.db", "restoring.lock", "notes"} {
		writeFile(t, filepath.Join(o.DataDir, name), "x")
	}
	s := nt.Begin(t, o)
	s.Waits(t, "cannot be read")
	assert.OK(t, os.Rename(filepath.Dir(place), mount))
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", s.Ready(t).Address()), "k"), "v")
	assert.OK(t, s.Stop())
	dir, err := datastore.Dirs(&o).FindRaftDir()
	assert.OK(t, err)
	assert.Equal(t, dir, filepath.Join(wal, "raft"))

	// With data, the place is not needed.
	assert.OK(t, os.RemoveAll(mount))
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", nt.Begin(t, o).Ready(t).Address()), "k"), "v")
}

// A kubelet stops a restore that outlasts its startup probe. The log must show why the server never comes back.
func TestStoppedRestoreSaysSo(t *testing.T) {
	t.Parallel()
	place, _ := backedUp(t)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var log strings.Builder
	logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Value.String() == "restoring the backup" {
			stop()
		}
		return a
	}}))
	if _, err := nt.Open(ctx, comingBack(t, place), logger); !errors.Is(err, context.Canceled) || !strings.Contains(log.String(), "give that probe more time") {
		t.Errorf("got %v, and the log:\n%s", err, &log)
	}
}

func TestRefusalsOfRestoreIfEmpty(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	keyFile := func() (flag string, key *age.HybridIdentity) {
		key, err := age.GenerateHybridIdentity()
		assert.OK(t, err)
		path := filepath.Join(t.TempDir(), "key")
		writeFile(t, path, key.String())
		return "--backup-identity-file=" + path, key
	}
	right, key := keyFile()
	wrong, _ := keyFile()
	place, _ := backedUp(t, right, "--backup-recipient="+key.Recipient().String())
	for flags, want := range map[string]string{
		"":                                 "the backup is encrypted. Give the file",
		wrong:                              "encrypted for another key",
		right + ".missing":                 "--backup-identity-file",
		right + " --backup-store=shop":     "not the ID of a store",
		right + " --datastore=memory:":     "not possible with a store in memory",
		"--discovery-srv=example.invalid":  "not possible with discovery",
		"--initial-cluster-state=existing": "needs the other members",
	} {
		assert.Fails(t, nt.Begin(t, comingBack(t, place, strings.Fields(flags)...)).Opened(t), want)
	}
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", nt.Begin(t, comingBack(t, place, right)).Ready(t).Address()), "k"), "v")
}

// Of several servers on an empty database, exactly one restores. None starts empty meanwhile, even if it sees no backup.
func TestOneOfSeveralEqualsRestores(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, _ := backedUp(t)
	url := pg.Run(t, pg.Options{}).URL("postgres")
	draft, err := postgres.NewDraft(t.Context(), postgres.Options{URL: url})
	assert.OK(t, err)
	blind := nt.Begin(t, nt.EqualOptions(t, url, nt.RestoreIfEmptyFlags(t.TempDir())...))
	blind.Waits(t, "another server is making the store")
	assert.Equal(t, errors.Is(blind.Stop(), context.Canceled), true)
	assert.OK(t, draft.Discard())

	var all []*nt.Starting
	for range 3 {
		all = append(all, nt.Begin(t, nt.EqualOptions(t, url, nt.RestoreIfEmptyFlags(place)...)))
	}
	restores := 0
	for _, s := range all {
		assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", s.Ready(t).Address()), "k"), "v")
		restores += strings.Count(s.Log.String(), "the backup is restored")
	}
	assert.Equal(t, restores, 1)
}
