package corrupt

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var (
	server = flag.String("server", "keelson", "the binary under test")
	rounds = flag.Int("rounds", 6, "how often a member is killed while nothing is to be found")
)

// waitTimeout limits each wait of the tests.
const waitTimeout = time.Minute

// member is one server and its gRPC clients.
type member struct {
	*launch.Server
	id uint64
	pb.MaintenanceClient
	pb.KVClient
	pb.WatchClient
}

type cluster struct {
	t       *testing.T
	members []*member
}

func newCluster(t *testing.T, flags ...string) *cluster {
	c := &cluster{t: t}
	for _, p := range launch.RunCluster(t, 3, launch.Options{Binary: *server, Flags: flags}) {
		conn := p.Dial(t)
		c.members = append(c.members, &member{p, 0, pb.NewMaintenanceClient(conn), pb.NewKVClient(conn), pb.NewWatchClient(conn)})
	}
	for _, m := range c.members {
		m.id = c.status(m).Header.MemberId
	}
	return c
}

func (c *cluster) status(m *member) (s *pb.StatusResponse) {
	c.t.Helper()
	await.Success(c.t, "a status", func(ctx context.Context) (err error) {
		s, err = m.Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true))
		return err
	})
	return s
}

// leader waits until the given members agree that one of them is the leader. It returns the leader and all other members.
func (c *cluster) leader(among ...*member) (leader *member, rest []*member) {
	c.t.Helper()
	await.Until(c.t, "a leader", func() bool {
		leader = nil
		id := c.status(among[0]).Leader
		for _, m := range among {
			if c.status(m).Leader != id {
				return false
			}
			if m.id == id {
				leader = m
			}
		}
		return leader != nil
	})
	return leader, c.allExcept(leader)
}

func (c *cluster) allExcept(some ...*member) []*member {
	return slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return slices.Contains(some, m) })
}

// put writes a key through one member. It then checks that each of the listed members returns the new value.
func (c *cluster) put(by *member, key, value string, all ...*member) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), waitTimeout)
	defer cancel()
	if _, err := by.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)}); err != nil {
		c.t.Fatalf("put %s: %v", key, err)
	}
	for _, m := range all {
		r, err := m.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
		if err != nil || len(r.Kvs) != 1 || string(r.Kvs[0].Value) != value {
			c.t.Fatalf("member %x returned %v, error %v; want the written value", m.id, r, err)
		}
	}
}

// awaitAlarms waits until a member lists CORRUPT alarms for exactly the given member IDs.
func (c *cluster) awaitAlarms(by *member, members ...uint64) {
	c.t.Helper()
	await.Success(c.t, fmt.Sprintf("CORRUPT alarms for %x", members), func(ctx context.Context) error {
		r, err := by.Alarm(ctx, &pb.AlarmRequest{})
		if err != nil {
			return err
		}
		if len(r.Alarms) != len(members) {
			return fmt.Errorf("the alarms are %v", r.Alarms)
		}
		for i, a := range r.Alarms {
			if a.Alarm != pb.AlarmType_CORRUPT || a.MemberID != members[i] {
				c.t.Fatalf("alarms %v, want CORRUPT for %x", r.Alarms, members)
			}
		}
		return nil
	})
}

// alarm raises or disarms the CORRUPT alarm of the member with this id.
func (c *cluster) alarm(by *member, action pb.AlarmRequest_AlarmAction, id uint64) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), waitTimeout)
	defer cancel()
	if _, err := by.Alarm(ctx, &pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_CORRUPT}); err != nil {
		c.t.Fatalf("%v the alarm of member %x: %v", action, id, err)
	}
}

func (c *cluster) health(m *member) (code int, body string) {
	c.t.Helper()
	resp, err := http.Get("http://" + m.Endpoint + "/health")
	if err != nil {
		c.t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		c.t.Fatal(err)
	}
	return resp.StatusCode, string(b)
}

// alter stops a member and changes the rows of its database. They get valid checksums, as if the member had computed something else
// than the others. It would heal a change of the file alone.
func (c *cluster) alter(m *member, change func([]sqlite.Row) error) {
	c.t.Helper()
	must := func(errs ...error) {
		c.t.Helper()
		if err := errors.Join(errs...); err != nil {
			c.t.Fatal(err)
		}
	}
	must(m.Stop())
	path := filepath.Join(m.Dir, "data", "member", "keelson.db")
	log, err := sqlite.Open(c.t.Context(), sqlite.Options{Path: path, ReadOnly: true})
	must(err)
	bounds := log.Bounds()
	var rows []sqlite.Row
	must(log.Rows(c.t.Context(), 0, bounds.End.Position, func(part []sqlite.Row) error { rows = append(rows, part...); return nil }), log.Close())
	must(change(rows))
	for i := range rows {
		rows[i].Checked = false
	}
	altered, err := sqlite.NewCopy(path+".altered", sqlite.Options{})
	must(err)
	must(altered.Write(rows), altered.Finish(bounds.Scrubbed, bounds.End), sqlite.Swap(path, path+".altered"))
}

// replaceValue returns a function that replaces one value. The old and the new value must have the same size.
func replaceValue(from, to string) func([]sqlite.Row) error {
	return func(rows []sqlite.Row) error {
		i := slices.IndexFunc(rows, func(r sqlite.Row) bool { return string(r.Value) == from })
		if i < 0 {
			return fmt.Errorf("no row has the value %s", from)
		}
		rows[i].Value = []byte(to)
		return nil
	}
}

// corruptLogHash changes the log hash that is stored in the last row.
func corruptLogHash(rows []sqlite.Row) error {
	closing := rows[len(rows)-1].Closing
	closing[len(closing)-1]++
	return nil
}
