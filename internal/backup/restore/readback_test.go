package restore

import (
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// The read-back notices a value that the disk has changed, and any state that the copy lacks.
func TestReadBackOfBackup(t *testing.T) {
	put := func(key string) any { return &pb.PutRequest{Key: []byte(key), Value: []byte("v")} }
	for name, c := range map[string]struct {
		source []any
		value  string
	}{
		"":             {[]any{put("k")}, "v"},
		"its entries":  {[]any{put("k")}, "w"},
		"the keys and": {[]any{put("k"), put("k")}, "v"},
		"the number":   {nil, "v"},
		"leases":       {[]any{put("k"), &pb.LeaseGrantRequest{ID: 1, TTL: 60}}, "v"},
		"roles":        {[]any{put("k"), &pb.AuthRoleAddRequest{Name: "r"}}, "v"},
	} {
		old := serve(t, memory.NewDatabase().Open())
		do(t, old, c.source...)
		copied := newLiveCopy(&restoration{Revision: 9}, &source.State{Store: 1}, old.Index())
		write := func(value string) func(*datastore.Writer) error {
			return func(w *datastore.Writer) error {
				r := mvcc.NewRestorer(9, w.Add)
				return errors.Join(r.Put("k", &mvcc.Version{Main: 2, Create: 2, Count: 1, Size: 1}, []byte(value)),
					r.Add(&mvcc.Row{Main: 9}), r.Finish(&mvcc.Metadata{}), r.Identify(copied.identity()))
			}
		}
		log := memory.NewDatabase().Open()
		assert.OK(t, draftOn(log, log).Fill(t.Context(), write(c.value), nil))
		err := draftOn(memory.NewDatabase().Open(), log).Fill(t.Context(), write("v"), func(r *datastore.Reader) error { return copied.compare(t.Context(), r) })
		if name == "" {
			assert.OK(t, err)
		} else {
			assert.Fails(t, err, datastore.ErrDiffers.Error()+": "+name)
		}
	}
}
