package migrate

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/server/config"
)

// smallFile writes a small member database, without a hash.
func smallFile(t *testing.T, meta etcdfile.Meta) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	err := etcdfile.WriteFile(path, func(w *etcdfile.Writer) (*etcdfile.Meta, error) {
		for i := int64(2); i < 50; i++ {
			b, err := proto.Marshal(&mvccpb.KeyValue{Key: []byte("k"), Value: []byte("v"), CreateRevision: 2, ModRevision: i, Version: i - 1})
			if err = errors.Join(err, w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: i}, KeyValue: b})); err != nil {
				return nil, err
			}
		}
		return &meta, nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// targets returns a snapshot, a data directory and a kine database under dir. It does not create them.
func targets(dir string) []Place {
	return []Place{
		{Kind: Snapshot, Where: filepath.Join(dir, "snapshot")}, {Kind: KeelsonDir, Where: filepath.Join(dir, "data")},
		{Kind: Kine, Dialect: kinetable.SQLite, Where: filepath.Join(dir, "state.db")},
	}
}

// TestNothingOverwritten checks that an existing target is refused. Leftovers of an earlier attempt must not block a migration.
func TestNothingOverwritten(t *testing.T) {
	from := stoppedEtcd(t, smallFile(t, etcdfile.Meta{Compact: -1}))
	dir := t.TempDir()
	for _, to := range targets(dir) {
		o := Options{From: from, IgnoreWAL: true, To: to, Member: config.Default(), Accept: true, Logger: quiet()}
		left := to.Where + unfinished
		if to.Kind == KeelsonDir {
			left = filepath.Join(to.Where, datadir.Restoring, "member")
			if err := os.MkdirAll(left, 0o700); err != nil {
				t.Fatal(err)
			}
			left = filepath.Join(left, "keelson.db")
		}
		if err := os.WriteFile(left, []byte("half"), 0o600); err != nil {
			t.Fatal(err)
		}
		proof := mustRun(t, o)
		if proof.Source != proof.Target || proof.Target.Keys != 1 || proof.Target.Revision != 49 {
			t.Errorf("%v: got proof %+v, want equal digests of one key at revision 49", to, proof)
		}
		if _, err := Run(t.Context(), o); !errors.Is(err, ErrNotEmpty) && !errors.Is(err, kinetable.ErrExists) {
			t.Errorf("%v again: %v", to, err)
		}
	}
	got, err := os.ReadDir(dir)
	if err != nil || len(got) != 3 {
		t.Errorf("got files %v, %v; want three", got, err)
	}
	if _, err := os.Stat(filepath.Join(dir, "data", datadir.Restoring)); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("leftover directory: got %v, want ErrNotExist", err)
	}
}

// TestUnreadable checks that Run creates no target if the source file is truncated.
func TestUnreadable(t *testing.T) {
	path := smallFile(t, etcdfile.Meta{Compact: -1})
	if err := os.Truncate(path, 8192); err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for _, to := range targets(dir) {
		if _, err := Run(t.Context(), Options{From: Place{Kind: Snapshot, Where: path}, To: to, Member: config.Default(), Accept: true, Logger: quiet()}); !errors.Is(err, etcdfile.ErrDamaged) {
			t.Errorf("%v: got %v, want ErrDamaged", to, err)
		}
	}
	if got, err := os.ReadDir(dir); err != nil || len(got) != 0 {
		t.Errorf("got files %v, %v; want none", got, err)
	}
}

// TestAuthEnabled checks that a store with authentication can be copied to a snapshot or a directory, but not to kine.
func TestAuthEnabled(t *testing.T) {
	meta := etcdfile.Meta{Compact: -1, Auth: etcdfile.Auth{Enabled: true, Revision: 4, Users: []*authpb.User{{Name: []byte("root"), Password: []byte("x"), Options: &authpb.UserAddOptions{}}}}}
	from := Place{Kind: Snapshot, Where: smallFile(t, meta)}
	for _, to := range targets(t.TempDir()) {
		o := Options{From: from, To: to, Member: config.Default(), Accept: true, Logger: quiet()}
		if _, err := Run(t.Context(), o); (to.Kind == Kine) != (err != nil) {
			t.Errorf("%v: got %v, want an error only for kine", to, err)
		}
	}
}

// TestDryRun checks that a dry run reports the losses and writes nothing.
func TestDryRun(t *testing.T) {
	from := Place{Kind: Snapshot, Where: smallFile(t, etcdfile.Meta{Compact: -1})}
	dir := t.TempDir()
	for _, to := range targets(dir) {
		var lost []string
		o := Options{From: from, To: to, Member: config.Default(), DryRun: true, Logger: quiet(), Plan: func(p Plan) { lost = p.Lost }}
		if proof, err := Run(t.Context(), o); err != nil || proof.Of != "" || (to.Kind == Kine) != (len(lost) > 0) {
			t.Errorf("%v: got proof %+v, error %v, losses %q; want no proof, no error, and losses only for kine", to, proof, err, lost)
		}
	}
	if got, err := os.ReadDir(dir); err != nil || len(got) != 0 {
		t.Errorf("got files %v, %v; want none", got, err)
	}
}

// stoppedEtcd returns an etcd's directory with a copy of a database. Unlike a snapshot, it keeps its revisions in a migration.
func stoppedEtcd(t *testing.T, database string) Place {
	dir := t.TempDir()
	data, err := os.ReadFile(database)
	path := filepath.Join(dir, etcdDatabase)
	if err = errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, data, 0o600)); err != nil {
		t.Fatal(err)
	}
	return Place{Kind: EtcdDir, Where: dir}
}
