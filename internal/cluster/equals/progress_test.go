package equals_test

import (
	"context"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// Another server writes, and its notification is lost. The first answer to a progress request still covers the write.
func TestProgressCoversOtherServersWrites(t *testing.T) {
	url := pg.Run(t, pg.Options{}).URL("postgres")
	n, _ := nt.StartEqual(t, url)
	silent := nt.Must[*postgres.Log](t)(postgres.Open(t.Context(), postgres.Options{URL: url})) // only Run notifies
	defer silent.Close()
	for i := range 3 {
		stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(n.Client(t)).Watch(await.Context(t)))
		ask := func(r *pb.WatchRequest) int64 {
			assert.OK(t, stream.Send(r))
			return nt.Must[*pb.WatchResponse](t)(stream.Recv()).Header.Revision
		}
		before := ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("idle")}}})
		await.Success(t, "the write", func(ctx context.Context) error {
			ix := n.Data.Index()
			b, _ := mvcc.Evaluate(ix, mvcc.Env{}, []any{&pb.PutRequest{Key: []byte("k")}})
			return silent.Append(ctx, ix.End, &drivers.Batch{ID: drivers.BatchID{1, byte(i)}, Time: time.Now(), Entries: b.Entries()})
		})
		assert.Equal(t, ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}), before+1)
	}
}
