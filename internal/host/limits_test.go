package host

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestQuotaHoldsForEveryWrite(t *testing.T) {
	f, ctx := newFixture(t, "--quota-backend-bytes=1000000"), nt.Patient(t)
	large := func() []byte {
		b := make([]byte, 200_000)
		rand.Read(b)
		return b
	}
	kv, auth := pb.NewKVClient(f.as(f.create("red"))), pb.NewAuthClient(f.as(f.create("green")))
	key := []byte("key")
	nt.Must[*pb.PutResponse](t)(kv.Put(ctx, &pb.PutRequest{Key: key, Value: large()}))
	nt.Must[*pb.AuthRoleAddResponse](t)(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "first"}))
	for name, write := range map[string]func() (any, error){
		"kept values": func() (any, error) { return kv.Put(ctx, &pb.PutRequest{Key: key, IgnoreValue: true}) },
		"roles": func() (any, error) {
			return auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: hex.EncodeToString(large()[:16_000])})
		},
	} {
		var err error
		for i := 0; i < 100 && err == nil; i++ {
			_, err = write()
		}
		if !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
			t.Errorf("%s: got %v, want that the quota is reached", name, err)
		}
	}
	nt.Must[*pb.AuthRoleDeleteResponse](t)(auth.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: "first"}))
}

func TestWatchesHaveLimit(t *testing.T) {
	slow.Test(t)
	const limit = 50_000
	f := newFixture(t)
	red, green := f.create("red"), f.create("green")
	stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(f.as(red)).Watch(t.Context()))
	go func() {
		for range limit + 1 {
			_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: new(pb.WatchCreateRequest)}}) // Recv reports it
		}
	}()
	for i := range limit + 1 {
		if r := nt.Must[*pb.WatchResponse](t)(stream.Recv()); r.Canceled != (i == limit) {
			t.Fatalf("watch %d: %v", i, r)
		}
	}
	f.wantOwner(green, "green")
}

func TestSilentHostAcknowledgesNothing(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		h := &Host{settings: settingsOf(config.Default()), database: new(datastore.Pool)}
		read := func() { h.readAt.Store(new(time.Now())) }
		pause := func() { time.Sleep(catalog.HostTTL + time.Second) }
		check := func(what string, req any, during func(), want error) {
			_, err := fence{h, "red", "here"}.intercept(t.Context(), req, nil, func(context.Context, any) (any, error) { during(); return req, nil })
			if !errors.Is(err, want) {
				t.Errorf("%s: got %v, want %v", what, err, want)
			}
		}
		list := func(s *catalog.Entry) {
			h.rules.Store(&rules{listing: &catalog.Listing{Stores: map[string]*catalog.Entry{"red": s}}})
		}
		list(&catalog.Entry{State: catalog.Active, Location: "here"})
		read()
		check("a usual put", new(pb.PutRequest), func() {}, nil)
		check("a pause during a put", new(pb.PutRequest), pause, errOutOfDate)
		check("a put after a pause", new(pb.PutRequest), func() { t.Error("the put has run") }, errOutOfDate)
		check("a linearizable read", new(pb.RangeRequest), func() {}, errOutOfDate)
		check("a serializable read", &pb.RangeRequest{Serializable: true}, func() {}, nil)
		time.AfterFunc(time.Second, read)
		check("a put that waits for the catalog", new(pb.PutRequest), func() {}, nil)
		for _, s := range []*catalog.Entry{nil, {State: catalog.Suspended, Location: "here"}, {State: catalog.Active, Location: "there"}} {
			pause()
			time.AfterFunc(time.Second, func() { list(s); read() })
			check("a put that waits for a change", new(pb.PutRequest), func() { t.Error("the put has run") }, errWithdrawn)
		}
	})
}

func TestStoreCannotFillLog(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := rateLimited(slog.New(slog.NewTextHandler(&out, nil))).With("store", "red")
		for range linesPerPeriod + 7 {
			log.Warn("slow", "key", strings.Repeat("k", 3*maxLogText))
		}
		log.Error("failed")
		time.Sleep(logPeriod)
		log.Warn("later")
		text := out.String()
		if n := strings.Count(text, "store=red"); n != linesPerPeriod+2 || len(text) > 2*n*maxLogText || !strings.HasSuffix(text, "not-logged-before=7\n") {
			t.Errorf("got %d lines of %d bytes, ending in %q", n, len(text), text[len(text)-100:])
		}
	})
}

func TestRevocationHoldsWhereStoreNamesHostsAuthority(t *testing.T) {
	f := newFixture(t)
	f.must(f.stores.Create(nt.Patient(t), &adminpb.StoreCreateRequest{Name: "red", Settings: &adminpb.StoreSettings{ClientCa: f.clientCA.PEM()}}))
	f.stop()
	good, revoked := f.clientCA.Client("good"), f.clientCA.Client("revoked")
	f.write("crl", f.clientCA.RevocationList(revoked.Certificate))
	f.start("--client-crl-file=" + f.dir + "/crl")
	f.wantOwner(good, "an empty store")
	f.wantOwner(revoked, "")
}
