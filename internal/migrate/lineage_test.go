package migrate

import (
	"errors"
	"path/filepath"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/config"
)

// Only a whole copy into a store of Keelson continues its source.
func TestLineageOfTheCopy(t *testing.T) {
	source := new(lineage.Lineage).Begin(7, 1).At(lineage.Tally{Revision: 2})
	from := Place{Kind: Snapshot, Where: filepath.Join(t.TempDir(), "db")}
	err := etcdfile.WriteFile(from.Where, func(w *etcdfile.Writer) (*etcdfile.Meta, error) {
		kv, err := proto.Marshal(&mvccpb.KeyValue{Key: []byte("/a/k"), CreateRevision: 2, ModRevision: 2, Version: 1})
		err = errors.Join(err, w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: 2}, KeyValue: kv}))
		return &etcdfile.Meta{Compact: -1, Lineage: source.Seal(2, 0)}, err
	})
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		to      Place
		prefix  string
		related bool
	}{
		"a snapshot":                   {to: Place{Kind: Snapshot}},
		"a data directory":             {to: Place{Kind: KeelsonDir}, related: true},
		"a prefix in a data directory": {to: Place{Kind: KeelsonDir}, prefix: "/a/"},
	} {
		t.Run(name, func(t *testing.T) {
			c.to.Where = filepath.Join(t.TempDir(), "copy")
			mustRun(t, Options{From: stoppedEtcd(t, from.Where), IgnoreWAL: true, To: c.to, Prefix: c.prefix, Member: config.Default(), Accept: true})
			m := &migration{Options: Options{From: c.to, Member: config.Default(), Logger: quiet(), Progress: func(string, int64, int64) {}}, dir: t.TempDir()}
			f, err := m.openFrom(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			defer f.Close()
			meta := f.Meta()
			if l := lineage.Unseal(meta.Lineage, meta.Revision, meta.Auth.Revision); l.Related(source.Point()) != c.related {
				t.Errorf("the copy has the lineage %+v, want that of the source: %t", l, c.related)
			}
		})
	}
}
