package tracing_test

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.opentelemetry.io/otel"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/embed"
	_ "github.com/keelson-io/keelson/embed/tracing"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/collector"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

const put = "etcdserverpb.KV/Put put"

func flags(c *collector.Collector, more ...string) []string {
	return append(more, "--enable-distributed-tracing", "--distributed-tracing-address="+c.Address)
}

// inOrder checks that the spans start in the given order.
func inOrder(t *testing.T, spans ...collector.Span) {
	t.Helper()
	for i, s := range spans {
		if s.EndTimeUnixNano < s.StartTimeUnixNano || i > 0 && s.StartTimeUnixNano < spans[i-1].StartTimeUnixNano {
			t.Errorf("%s is out of order in %v", s.Name, spans)
		}
	}
}

func tracedPut(t *testing.T, client *clientv3.Client, key string) (trace string) {
	ctx, trace := collector.Traced(await.Context(t))
	if _, err := client.Put(ctx, key, "v"); err != nil {
		t.Error(err)
	}
	return trace
}

func TestEveryWriteOfABatchGetsItsSpans(t *testing.T) {
	c := collector.Start(t, nil)
	client := nt.ClientAs(t, "", nt.ServeNode(t, flags(c)...))
	traces := make([]string, 50)
	var wg sync.WaitGroup
	for i := range traces {
		wg.Go(func() { traces[i] = tracedPut(t, client, fmt.Sprint(i)) })
		wg.Go(func() { _, _ = client.Put(await.Context(t), "unsampled", "v") })
	}
	wg.Wait()
	for i, trace := range traces {
		s := c.Await(t, trace, put, "", "wait", "evaluate", "commit", "sync", "publish")
		inOrder(t, s...)
		assert.Equal(t, s[0].Attribute("key").GetStringValue(), fmt.Sprint(i))
		assert.Equal(t, s[0].Attribute("service.name").GetStringValue(), "etcd")
		assert.Equal(t, s[0].Attribute("service.instance.id"), nil)
		assert.Equal(t, s[3].Attribute("batch_requests").GetIntValue() > 0, true)
		assert.Equal(t, len(c.Tree(trace)), 7) // a single server does not replicate
	}
	assert.Equal(t, len(c.Spans()), 7*len(traces))
}

func TestReadsAndStreams(t *testing.T) {
	c := collector.Start(t, nil)
	address := nt.ServeNode(t, flags(c)...)
	client := nt.ClientAs(t, "", address)
	ctx, watch := collector.Traced(await.Context(t))
	events := client.Watch(ctx, "k", clientv3.WithCreatedNotify())
	<-events
	for range 20 {
		nt.Must[*clientv3.PutResponse](t)(client.Put(await.Context(t), "k", "v"))
	}
	for n := 0; n < 20; {
		r, open := <-events
		assert.Equal(t, open, true)
		n += len(r.Events)
	}

	ctx, get := collector.Traced(await.Context(t))
	nt.Must[*clientv3.GetResponse](t)(client.Get(ctx, "k"))
	inOrder(t, c.Await(t, get, "etcdserverpb.KV/Range range", "", "read_index", "evaluate")...)

	ctx, list := collector.Traced(await.Context(t))
	stream, err := pb.NewKVClient(nt.PlainConn(t, address)).RangeStream(ctx, &pb.RangeRequest{Key: []byte("k")})
	for err == nil {
		_, err = stream.Recv()
	}
	assert.Equal(t, err, io.EOF)
	c.Await(t, list, "etcdserverpb.KV/RangeStream range_streaming", "read_index")

	// The watch is still open.
	assert.Equal(t, c.Await(t, watch, "etcdserverpb.Watch/Watch", "watch")[0].Attribute("key").GetStringValue(), "k")
	assert.Equal(t, len(c.Tree(watch)), 2)
}

func TestSamplingAndSecrets(t *testing.T) {
	c := collector.Start(t, nil)
	client := nt.ClientAs(t, "", nt.ServeNode(t, flags(c, "--distributed-tracing-sampling-rate=1000000")...))
	ctx := await.Context(t)
	unsampled := metadata.AppendToOutgoingContext(ctx, "traceparent", "00-000000000000000000000000000000bb-00000000000000aa-00")
	nt.Must[*clientv3.PutResponse](t)(client.Put(unsampled, "unsampled", "v"))
	nt.Must[*clientv3.AuthUserAddResponse](t)(client.UserAdd(ctx, "ann", "hunter2"))
	nt.Must[*clientv3.TxnResponse](t)(client.Txn(ctx).If(clientv3.Compare(clientv3.Value("k"), "=", "hunter2")).Then(clientv3.OpPut("k", "hunter2")).Commit())
	nt.Must[*clientv3.PutResponse](t)(client.Put(metadata.AppendToOutgoingContext(ctx, "traceparent", "nonsense"), "binary\xff", "hunter2"))
	c.Await(t, tracedPut(t, client, "last"), put, "")
	all := fmt.Sprint(c.Spans())
	for text, want := range map[string]bool{"Auth/UserAdd": true, "success_first_key": true, `binary\\xff`: true, "hunter2": false, "unsampled": false} {
		if strings.Contains(all, text) != want {
			t.Errorf("the spans have %s: %v, want %v", text, !want, want)
		}
	}
}

func TestForwardedWriteIsOneTrace(t *testing.T) {
	c := collector.Start(t, nil)
	m := nt.NewMembers(t, 3)
	var nodes []*nt.Node
	for i, name := range m.Names {
		n, _ := m.StartOne(t, i, flags(c, "--distributed-tracing-instance-id="+name, "--election-timeout=3000")...)
		nodes = append(nodes, n)
	}
	for _, n := range nodes {
		nt.AwaitReady(t, n)
	}
	follower := 0
	if nodes[0].Group.LeaderID() == nodes[0].Store().MemberID() {
		follower = 1
	}
	trace := tracedPut(t, nt.ClientAs(t, "", nodes[follower].Address()), "k")
	here := c.Await(t, trace, put, "", "forward", "apply")
	there := c.Await(t, trace, put+" etcdserverpb.KV/Put", "", "wait", "evaluate", "commit", "replicate", "sync", "publish")
	inOrder(t, here...)
	inOrder(t, there...)
	assert.Equal(t, here[0].Attribute("service.instance.id").GetStringValue(), m.Names[follower])
	assert.Equal(t, there[0].Attribute("service.instance.id").GetStringValue() != m.Names[follower], true)
}

func TestPostgres(t *testing.T) {
	slow.Test(t)
	c := collector.Start(t, nil)
	db := pg.Run(t, pg.Options{})
	_, client := nt.StartEqual(t, db.URL("postgres"), flags(c)...)
	nt.Must[string](t)(db.Query(await.Context(t), `CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.05); RETURN NEW; END $$;
		CREATE TRIGGER slow BEFORE INSERT ON keelson.log FOR EACH ROW EXECUTE FUNCTION slow()`))
	s := c.Await(t, tracedPut(t, client, "k"), put, "", "wait", "evaluate", "commit", "publish")
	inOrder(t, s...)
	if took := s[3].EndTimeUnixNano - s[3].StartTimeUnixNano; took < 50e6 {
		t.Errorf("the commit's span has %d ns, and the database slept for 50 ms", took)
	}
}

// TestHangingCollector makes more spans than the queue holds.
func TestHangingCollector(t *testing.T) {
	t.Setenv("OTEL_BSP_MAX_QUEUE_SIZE", "8")
	t.Setenv("OTEL_BSP_EXPORT_TIMEOUT", "3600000")
	t.Setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000")
	ended := make(chan struct{}, 1)
	c := collector.Start(t, func(ctx context.Context) error { <-ctx.Done(); ended <- struct{}{}; return ctx.Err() })
	n, stop := nt.NewMembers(t, 1).StartOne(t, 0, flags(c)...)
	client := nt.ClientAs(t, "", n.Address())
	tracedPut(t, client, "k")
	await.Until(t, "the first export", func() bool { return c.Exports.Load() > 0 })
	for range 20 {
		tracedPut(t, client, "k")
	}
	stop()
	<-ended
}

func TestEmbeddedSetsNoGlobals(t *testing.T) {
	c := collector.Start(t, nil)
	provider, propagator, handler := otel.GetTracerProvider(), otel.GetTextMapPropagator(), otel.GetErrorHandler()
	s, err := embed.Start(t.Context(), embed.Config{Memory: true, Flags: flags(c)})
	assert.OK(t, err)
	defer s.Close()
	c.Await(t, tracedPut(t, etcdtest.Client(t, s.ClientConfig()), "k"), put, "commit")
	assert.Equal(t, otel.GetTracerProvider() == provider && otel.GetTextMapPropagator() == propagator && otel.GetErrorHandler() == handler, true)
}
