package host

import (
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func (f *fixture) setQuota(name string, quota int64) {
	f.must(f.stores.Set(nt.Patient(f.t), &adminpb.StoreSetRequest{Name: name, Settings: &adminpb.StoreSettings{Quota: quota}, Fields: []string{"quota"}}))
}

func TestLargerQuotaEndsNoSpace(t *testing.T) {
	slow.Test(t)
	t.Run("directories", func(t *testing.T) { testLargerQuota(t) })
	t.Run("postgres", func(t *testing.T) { testLargerQuota(t, "--datastore="+pg.Run(t, pg.Options{}).URL("postgres")) })
}

func testLargerQuota(t *testing.T, flags ...string) {
	f := newFixture(t, append(flags, "--quota-backend-bytes=2000000")...)
	red := f.create("red")
	full := func(bytes int) bool {
		conn := f.as(red)
		defer conn.Close()
		_, err := pb.NewKVClient(conn).Put(nt.Patient(t), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, bytes)})
		if err != nil && !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
			t.Fatal(err)
		}
		return err != nil
	}
	for _, c := range []struct {
		name   string
		change func()
		full   bool
	}{
		{"a larger quota", func() { f.setQuota("red", 4e6) }, false},
		{"the host's smaller quota", func() { f.setQuota("red", 0) }, true},
		{"a larger quota of the host", func() { f.stop(); f.start(append(flags, "--quota-backend-bytes=7000000")...) }, false},
		{"no quota", func() { f.stop(); f.start(append(flags, "--quota-backend-bytes=-1")...) }, false},
	} {
		for !full(200_000) {
		}
		if c.change(); full(1) != c.full {
			t.Fatalf("with %s the store is full: %v, want %v", c.name, !c.full, c.full)
		}
	}
}

func TestLargerQuotaOnTwoHosts(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	flags := []string{"--datastore=" + pg.Run(t, pg.Options{}).URL("postgres"), "--quota-backend-bytes=2000000"}
	a, b := newFixture(t, append(flags, "--name=a")...), newFixture(t, append(flags, "--name=b")...)
	a.create("red")
	put := func(f *fixture) error {
		conn := f.as(f.clientCA.Client("red"))
		defer conn.Close()
		_, err := pb.NewKVClient(conn).Put(nt.Patient(t), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 200_000)})
		return err
	}
	await.Until(t, "NOSPACE", func() bool { return errors.Is(put(b), rpctypes.ErrGRPCNoSpace) })
	a.setQuota("red", 8e6)
	await.Until(t, "a write on each host", func() bool { return put(b) == nil && put(a) == nil })
}
