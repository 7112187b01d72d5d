package host

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// A second host with another search path must not serve the first one's stores.
func TestSearchPathSelectsNoCatalog(t *testing.T) {
	slow.Test(t)
	url := "--datastore=" + pg.Run(t, pg.Options{}).URL("postgres")
	f := newFixture(t, url)
	f.stop()
	_, err := f.open(url + "&search_path=second")
	assert.Fails(t, err, "--datastore-name")
	f.start(url+"&search_path=second", "--datastore-name=second")
}

// A host starts on a read-only database, and serves its stores for reading.
func TestReadOnlyDatabase(t *testing.T) {
	slow.Test(t)
	db, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	f := newFixture(t, "--datastore="+db.URL("postgres"))
	red := f.create("red")
	f.stop()
	_, err := db.Query(ctx, "ALTER DATABASE postgres SET default_transaction_read_only = on")
	assert.OK(t, err)
	f.start("--datastore=" + db.URL("postgres"))
	assert.Equal(t, f.owner(red), "red")
	_, err = pb.NewKVClient(f.as(red)).Put(ctx, &pb.PutRequest{Key: []byte("owner")})
	assert.Equal(t, status.Code(err), codes.Unavailable)
	assert.Equal(t, f.owner(red), "red")
}
