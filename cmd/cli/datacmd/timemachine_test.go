package datacmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/crypto/bcrypt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// bucket is a past that counts the reads of values, and fails them on request.
type bucket struct {
	drivers.Log
	reads atomic.Int64
	away  atomic.Bool
}

func (b *bucket) read() error {
	if b.reads.Add(1); b.away.Load() {
		return errors.New("the bucket is away")
	}
	return nil
}

func (b *bucket) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if err := b.read(); err != nil {
		return err
	}
	return b.Log.Values(ctx, positions, dst)
}

func (b *bucket) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	if opts.Values {
		if err := b.read(); err != nil {
			return err
		}
	}
	return b.Log.Scan(ctx, opts, fn)
}

// newPast returns a store at revision 3, with both alarms raised and authentication on. The key "a" has a lease.
func newPast(t *testing.T) *bucket {
	batch := &drivers.Batch{}
	r := mvcc.NewRestorer(0, func(e drivers.Entry) error {
		batch.Entries = append(batch.Entries, e)
		return nil
	})
	assert.OK(t, r.Add(&mvcc.Row{Main: 2, KeyValue: mvcc.AppendKeyValue(nil, "a", &mvcc.Version{Main: 2, Create: 2, Count: 1, Lease: 7}, []byte("old a"))}))
	assert.OK(t, r.Add(&mvcc.Row{Main: 3, KeyValue: mvcc.AppendKeyValue(nil, "b", &mvcc.Version{Main: 3, Create: 3, Count: 1}, []byte("old b"))}))
	hash, err := bcrypt.GenerateFromPassword([]byte("root"), bcrypt.MinCost)
	assert.OK(t, err)
	assert.OK(t, r.Finish(&mvcc.Metadata{
		Leases: []mvcc.Lease{{ID: 7, TTL: 60, Remaining: 1}},
		Alarms: []mvcc.Alarm{{Member: 5, Type: int32(pb.AlarmType_NOSPACE)}, {Member: 5, Type: int32(pb.AlarmType_CORRUPT)}},
		Users:  []*authpb.User{{Name: []byte("root"), Password: hash, Roles: []string{"root"}}}, AuthRev: 3, AuthEnabled: true,
	}))
	log := memory.NewDatastore()
	assert.OK(t, log.Append(t.Context(), drivers.End{}, batch))
	return &bucket{Log: log}
}

func urls(t *testing.T, list string) config.URLs {
	return nodetest.Must[config.URLs](t)(config.ParseURLs(list))
}

// serve serves the past on loopback, or on a socket file if the URL is empty.
func serve(t *testing.T, past drivers.Log, url string) *timeMachine {
	o := timeMachineOptions{Dir: t.TempDir(), Quota: 1 << 20}
	if url == "" {
		t.Chdir(o.Dir) // keeps the path short
		url = "unix://socket"
	}
	o.URLs = urls(t, url)
	assert.OK(t, o.Validate())
	m, err := openTimeMachine(t.Context(), past, o, slog.New(slog.DiscardHandler))
	assert.OK(t, err)
	done := make(chan error, 1)
	go func() { done <- m.Run(t.Context()) }()
	t.Cleanup(func() { assert.OK(t, errors.Join(<-done, m.Close())) })
	select {
	case <-m.Store().Ready():
	case <-nodetest.Patient(t).Done():
		t.Fatal("the server is not ready")
	}
	return m
}

func get(t *testing.T, c *clientv3.Client) string {
	resp, err := c.Get(t.Context(), "a", clientv3.WithFromKey())
	assert.OK(t, err)
	var values []string
	for _, kv := range resp.Kvs {
		values = append(values, string(kv.Value))
	}
	return fmt.Sprint(resp.Header.Revision, values)
}

func TestWritesAreForgotten(t *testing.T) {
	past, ids := newPast(t), map[uint64]bool{}
	for range 2 {
		m := serve(t, past, "")
		ids[m.Store().ClusterID()] = true
		c := nodetest.ClientAs(t, "", m.ClientURLs()...)
		if got := get(t, c); got != "3 [old a old b]" {
			t.Fatalf("got %s", got)
		}
		if ttl, err := c.TimeToLive(t.Context(), 7); err != nil || ttl.TTL != 1 || ttl.GrantedTTL != 60 {
			t.Errorf("the lease: got %+v, %v", ttl, err)
		}
		reads := past.reads.Load()
		_, err := c.Put(t.Context(), "b", "new b")
		assert.OK(t, err)
		_, err = c.Compact(t.Context(), 4, clientv3.WithCompactPhysical())
		assert.OK(t, err)
		if n := past.reads.Load() - reads; n > 0 {
			t.Errorf("a write and a compaction read values %d times", n)
		}
		if got := get(t, c); got != "4 [old a new b]" {
			t.Errorf("got %s", got)
		}
	}
	if len(ids) != 2 {
		t.Error("two servers have the same cluster ID")
	}
}

func TestBucketAway(t *testing.T) {
	past := newPast(t)
	past.away.Store(true)
	m := serve(t, past, "")
	c := nodetest.ClientAs(t, "", m.ClientURLs()...)
	kv := pb.NewKVClient(nodetest.PlainConn(t, "unix:socket"))
	if _, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a")}); err == nil {
		t.Error("a read succeeded")
	}
	replace := c.Txn(t.Context()).If(clientv3.Compare(clientv3.Value("b"), "!=", "old b")).Then(clientv3.OpPut("b", "wrong"))
	if _, err := replace.Commit(); err == nil {
		t.Error("a value was compared")
	}
	past.away.Store(false)
	_, err := c.Put(t.Context(), "c", "new c")
	assert.OK(t, err)
	if got := get(t, c); got != "4 [old a old b new c]" {
		t.Errorf("got %s", got)
	}
	assert.OK(t, m.Store().LinearizableRead(t.Context()))
}

func TestQuota(t *testing.T) {
	c := nodetest.ClientAs(t, "", serve(t, newPast(t), "").ClientURLs()...)
	for i, want := range []error{nil, rpctypes.ErrNoSpace} {
		if _, err := c.Put(t.Context(), "big", strings.Repeat("x", 600<<10)); !errors.Is(err, want) {
			t.Errorf("write %d: got %v, want %v", i, err, want)
		}
	}
}

func TestLoginOnLoopback(t *testing.T) {
	past := newPast(t)
	one, other := serve(t, past, "http://127.0.0.1:0").Sockets()[0].String(), serve(t, past, "http://127.0.0.1:0").Sockets()[0].String()
	login, err := pb.NewAuthClient(nodetest.PlainConn(t, one)).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "root", Password: "root"})
	assert.OK(t, err)
	assert.OK(t, nodetest.ReadWith(t, one, login.Token))
	if err := nodetest.ReadWith(t, other, login.Token); !errors.Is(err, rpctypes.ErrInvalidAuthToken) {
		t.Errorf("the token of another server: got %v", err)
	}
	if _, err := nodetest.ClientAs(t, "", one).Get(t.Context(), "a"); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Errorf("no login: got %v", err)
	}
}

func TestAccess(t *testing.T) {
	ca, public := config.TLS{TrustedCAFile: "ca"}, config.TLS{ClientCertAuth: true}
	for _, c := range []struct {
		urls string
		tls  config.TLS
		auth bool
		want string // Login, Lifted, Open, Plain
	}{
		{urls: "unix:///s", want: "{false false [] []}"},
		{urls: "unix:///s", auth: true, want: "{false true [] []}"},
		{urls: "unix:@s", want: "{false false [unix:@s] []}"},
		{urls: "http://localhost:1", want: "{false false [http://localhost:1] []}"},
		{urls: "http://[::1]:1,unix:///s", auth: true, want: "{true false [] []}"},
		{urls: "http://0.0.0.0:1", want: "refused"},
		{urls: "https://192.0.2.1:1", want: "refused"},
		{urls: "https://192.0.2.1:1", tls: public, want: "refused"},
		{urls: "https://192.0.2.1:1,http://192.0.2.1:1", tls: ca, want: "refused"},
		{urls: "https://192.0.2.1:1", tls: ca, want: "{false false [] []}"},
		{urls: "https://192.0.2.1:1", tls: ca, auth: true, want: "{true false [] []}"},
		{urls: "http://[::]:1", auth: true, want: "{true false [] [http://[::]:1]}"},
	} {
		a, err := (&timeMachineOptions{URLs: urls(t, c.urls), TLS: c.tls}).access(c.auth)
		got := fmt.Sprint(a)
		if err != nil {
			got = "refused"
		}
		if got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

func TestPastOfStandbyServesItsCopy(t *testing.T) {
	past := newPast(t)
	batch := &drivers.Batch{ID: drivers.BatchID{1}}
	r := mvcc.NewRestorer(0, func(e drivers.Entry) error {
		batch.Entries = append(batch.Entries, e)
		return nil
	})
	assert.OK(t, r.Finish(&mvcc.Metadata{AuthRev: 1, Standby: mvcc.Standby{Phase: mvcc.Following, ID: 1, Source: 2}}))
	assert.OK(t, past.Append(t.Context(), nodetest.Must[drivers.Bounds](t)(past.ReadIndex(t.Context())).End, batch))
	c := nodetest.ClientAs(t, "", serve(t, past, "").ClientURLs()...)
	_, err := c.Put(t.Context(), "b", "new b")
	assert.OK(t, err)
	if got := get(t, c); got != "4 [old a new b]" {
		t.Errorf("got %s", got)
	}
}
