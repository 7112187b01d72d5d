package conditions

import (
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
)

var _ = bringsAbout(condition.StorageFailing, func(t *testing.T) situation {
	db := pg.Run(t, pg.Options{})
	s := serve(t, "--datastore="+db.URL("postgres"))
	s.put("saved", 1)
	go db.Query(t.Context(), "BEGIN; LOCK keelson.log IN SHARE MODE; SELECT pg_sleep(600)")
	await.Until(t, "a write to fail", func() bool {
		_, err := pb.NewKVClient(s.conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		return err != nil
	})
	s.awaitText(condition.StorageFailing, "has locked a table")
	return situation{server: s, way: 1, keeps: "saved", hands: executes(t, db)}
})

func executes(t *testing.T, db *pg.Server) operator.Hands {
	return operator.Hands{remedy.ActionExecute: func(step remedy.Step, _ string) {
		_, err := db.Query(t.Context(), step.Target)
		assert.OK(t, err)
	}}
}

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
	s.awaitText(condition.NoLeader, "the database runs")
}

// tampered returns a store on Postgres with a backup, after another program has run a statement on the row of the key "old".
func tampered(t *testing.T, statement string) (*server, *pg.Server) {
	db := pg.Run(t, pg.Options{})
	u, err := url.Parse(db.URL("postgres"))
	assert.OK(t, err)
	password, _ := u.User.Password()
	u.User = url.User(u.User.Username())
	file := filepath.Join(t.TempDir(), "password")
	assert.OK(t, os.WriteFile(file, []byte(password), 0o600))
	place := t.TempDir()
	s := serve(t, "--datastore="+u.String(), "--datastore-password-file="+file, "--backup-to="+place, "--backup-continuous=1s")
	_, err = pb.NewKVClient(s.conn).Put(t.Context(), &pb.PutRequest{Key: []byte("old"), Value: []byte("precious")})
	assert.OK(t, err)
	nt.AwaitBackup(t, place, s.put("new", 1))
	s.awaitStatus(status.sound)
	_, err = db.Query(t.Context(), statement+" WHERE position('precious' in value) > 0")
	assert.OK(t, err)
	return s, db
}

var _ = bringsAbout(condition.DamagedValue, func(t *testing.T) situation {
	s, db := tampered(t, "DELETE FROM keelson.log")
	s.awaitStatus(func(st status) bool { return st.has(condition.DamagedValue) })
	return situation{server: s, keeps: "old", keepsKeys: true, hands: executes(t, db)}
})

func TestStatusRepairsChangedRow(t *testing.T) {
	t.Parallel()
	s, db := tampered(t, "UPDATE keelson.log SET value = 'changed'")
	await.Until(t, "the value to be back", func() bool {
		s.run("status")
		_, err := db.Query(t.Context(), "SELECT 1/count(*) FROM keelson.log WHERE position('precious' in value) > 0")
		return err == nil
	})
	s.awaitStatus(func(st status) bool { return st.has(condition.DataReplaced) && !st.has(condition.DamagedValue) })
}

var _ = bringsAbout(condition.StorageFailing, func(t *testing.T) situation {
	db := pg.Run(t, pg.Options{})
	s := serve(t, "--datastore="+db.URL("postgres"))
	s.put("saved", 1)
	_, err := db.Query(t.Context(), "CREATE RULE discard AS ON INSERT TO keelson.log DO INSTEAD NOTHING")
	assert.OK(t, err)
	_, _ = pb.NewKVClient(s.conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}) // it fails
	s.awaitText(condition.StorageFailing, "the rule discard")
	return situation{server: s, keeps: "saved", hands: executes(t, db)}
})
