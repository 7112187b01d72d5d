package restore

import (
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/source"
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
		copied := newCopier(&restoration{Request: Request{Revision: 9}}, &source.State{Store: 1}, old.Index())
		write := func(log drivers.Log, value string) drivers.End {
			w := &writer{ctx: t.Context(), log: log}
			r := mvcc.NewRestorer(9, w.add)
			assert.OK(t, errors.Join(r.Put("k", &mvcc.Version{Main: 2, Create: 2, Count: 1, Size: 1}, []byte(value)),
				r.Add(&mvcc.Row{Main: 9}), r.Finish(&mvcc.Metadata{}), r.Identify(copied.identity()), w.flush()))
			return w.end
		}
		log := memory.NewDatabase().Open()
		write(log, c.value)
		err := copied.readBack(t.Context(), log, write(nil, "v"))
		if name == "" {
			assert.OK(t, err)
		} else {
			assert.Fails(t, err, errDiffersFromBackup.Error()+": "+name)
		}
	}
}
