package conditions

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func firstStepIs(action remedy.Action, name condition.Name) func(status) bool {
	return func(st status) bool { return st.has(name) && st.find(name).Plan[0].Steps[0].Action == action }
}

var _ = bringsAbout(condition.StorageFailing, func(t *testing.T) situation {
	db := pg.Run(t, pg.Options{})
	s := serve(t, "--datastore="+db.URL("postgres"))
	s.put("saved", 1)
	go db.Query(t.Context(), "BEGIN; LOCK keelson.log IN SHARE MODE; SELECT pg_sleep(600)")
	await.Until(t, "a write to fail", func() bool {
		_, err := pb.NewKVClient(s.conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		return err != nil
	})
	s.awaitStatus(firstStepIs(remedy.ActionExecute, condition.StorageFailing))
	return situation{server: s, keeps: "saved", hands: operator.Hands{remedy.ActionExecute: func(step remedy.Step, _ string) {
		_, err := db.Query(t.Context(), step.Target)
		assert.OK(t, err)
	}}}
})

var _ = bringsAbout(condition.StorageFailing, func(t *testing.T) situation {
	db := pg.Run(t, pg.Options{})
	s := serve(t, "--datastore="+db.URL("postgres"))
	s.put("saved", 1)
	assert.OK(t, db.Set(t.Context(), "synchronous_standby_names", "lost"))
	await.Until(t, "a write to fail", func() bool {
		_, err := pb.NewKVClient(s.conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		return err != nil
	})
	s.awaitText(condition.StorageFailing, "synchronous standby")
	return situation{server: s, way: 1, keeps: "saved", hands: operator.Hands{remedy.ActionSetDatabase: func(step remedy.Step, _ string) {
		assert.OK(t, db.Set(t.Context(), step.Target, strings.Trim(step.Value, "'")))
	}}}
})

func TestEmptiedTableIsNoOutage(t *testing.T) {
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	s := serve(t, "--datastore="+db.URL("postgres"))
	s.put("k", 1)
	_, err := db.Query(t.Context(), "UPDATE keelson.head SET scrubbed = 2; TRUNCATE keelson.log") // without a scrub mark it is writes_lost
	assert.OK(t, err)
	s.awaitStatus(firstStepIs(remedy.ActionFollow, condition.NoLeader))
}
