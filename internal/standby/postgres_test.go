package standby_test

import (
	"errors"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

const (
	// keepStateSQL copies the tables just before the owner's record is appended. That is a barrier whose first byte is 9.
	keepStateSQL = `CREATE FUNCTION keep_state() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
	CREATE TABLE public.old_log AS SELECT * FROM keelson.log WHERE position <= (SELECT max(position) FROM keelson.log WHERE batch IS NOT NULL);
	CREATE TABLE public.old_head AS TABLE keelson.head;
	CREATE TABLE public.old_ledger AS TABLE keelson.ledger;
	RETURN NEW;
END $$;
CREATE TRIGGER keep_state BEFORE INSERT ON keelson.log FOR EACH ROW WHEN (NEW.kind = %d AND get_byte(NEW.meta, 0) = 9) EXECUTE FUNCTION keep_state()`

	goBackSQL = `DROP TRIGGER keep_state ON keelson.log; TRUNCATE keelson.log, keelson.head, keelson.ledger;
INSERT INTO keelson.log TABLE old_log; INSERT INTO keelson.head TABLE old_head; INSERT INTO keelson.ledger TABLE old_ledger`
)

// Postgres loses the cutover's commit, and no server that has seen it is left. The source must stay fenced, and must not be served.
func TestPostgresLosesTheCutover(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	database := pg.Run(t, pg.Options{})
	sql := func(statements string) { nodetest.Must[string](t)(database.Query(t.Context(), statements)) }
	source, standby := newServer(t).start(), &server{t: t}
	start := func(flags ...string) {
		standby.running = nodetest.Begin(t, nodetest.EqualOptions(t, database.URL("postgres"), flags...))
		standby.connect(standby.running.Ready(t))
	}
	source.put("a", "old")
	start(standbyOf(source))
	standby.awaitEqual(source)

	// An attempt whose server has stopped before the commit is still given up.
	standby.stop()
	start()
	source.setFence(pb.AlarmRequest_ACTIVATE, standby.beginAttempt().Fence())
	standby.stop()
	sql(fmt.Sprintf(keepStateSQL, mvcc.KindBarrier))
	start(standbyOf(source))
	await.Until(t, "the fence to be lifted", func() bool { return !source.Data.Index().Fenced() })

	nodetest.Must[*standbypb.CutoverResponse](t)(standby.Cutover(standby.ctx(), &standbypb.CutoverRequest{MaxPauseMs: 30_000}))
	seen := standby.put("a", "new")
	standby.stop()
	sql(goBackSQL)

	start(standbyOf(source))
	await.Until(t, "the attempt to be given up", func() bool { return standby.running.Log.Has("has lifted a fence") == nil })
	if _, err := source.tryPut("a", "forked", 0); !errors.Is(err, rpctypes.ErrGRPCCorrupt) {
		t.Fatalf("a put at the source: got %v, want the fence", err)
	}
	standby.awaitCondition(condition.SourceUnusable, "may have been the owner already")
	if err := standby.Store().LinearizableRead(standby.ctx()); err == nil {
		t.Error("the server passes its readiness check")
	}
	if revision := standby.acceptLoss().Revision; revision <= seen {
		t.Errorf("the owner has the revision %d, but clients have seen %d", revision, seen)
	}
}
