package standby

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// limited returns a context that only a hang outlasts.
func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	t.Cleanup(cancel)
	return ctx
}

// etcd is a version of etcd. It is the folder of the binaries, relative to .build/bin.
type etcd string

func (e etcd) binary(t *testing.T, name string) string {
	dir, err := launch.BinDir()
	assert.OK(t, err)
	return launch.Binary(t, filepath.Join(dir, string(e), name))
}

func (e etcd) start(t *testing.T) *server {
	return connect(t, launch.Run(t, launch.Options{Binary: e.binary(t, "etcd")}))
}

// startCluster returns three members, the leader first.
func (e etcd) startCluster(t *testing.T) (members []*server) {
	// A busy machine must not cause an election, which fails requests.
	o := launch.Options{Binary: e.binary(t, "etcd"), Flags: []string{"--election-timeout=3000"}}
	for _, s := range launch.RunCluster(t, 3, o) {
		members = append(members, connect(t, s))
	}
	await.Until(t, "a leader", func() bool {
		leader := slices.IndexFunc(members, func(m *server) bool {
			status, err := m.client.Status(limited(t), m.URL())
			return err == nil && status.Leader == status.Header.MemberId
		})
		if leader >= 0 {
			members[0], members[leader] = members[leader], members[0]
		}
		return leader >= 0
	})
	return members
}

// restore replaces the data of a stopped server by a snapshot.
func (e etcd) restore(t *testing.T, s *server, snapshot string, flags ...string) {
	assert.OK(t, os.RemoveAll(s.DataDir))
	args := slices.Concat([]string{"snapshot", "restore", snapshot}, s.RestoreFlags(), flags)
	if out, err := exec.CommandContext(limited(t), e.binary(t, "etcdutl"), args...).CombinedOutput(); err != nil {
		t.Fatalf("etcdutl %q: %v\n%s", args, err, out)
	}
}

// server is a source or a standby. Its methods fail the test on an error, unless they return one.
type server struct {
	*launch.Server
	t      *testing.T
	conn   *grpc.ClientConn
	client *clientv3.Client
}

func connect(t *testing.T, s *launch.Server) *server {
	conn := s.Dial(t)
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{s.URL()}, Logger: zap.NewNop()})
	assert.OK(t, err)
	t.Cleanup(func() { client.Close() })
	return &server{Server: s, t: t, conn: conn, client: client}
}

// prepareStandby returns a standby that does not run yet.
func prepareStandby(t *testing.T, source ...*server) *server {
	var urls []string
	for _, s := range source {
		urls = append(urls, s.URL())
	}
	return connect(t, launch.Prepare(t, launch.Options{Name: "standby", Flags: []string{"--standby-of=" + strings.Join(urls, ",")}}))
}

// startStandby returns a standby that has caught up.
func startStandby(t *testing.T, source ...*server) *server {
	s := prepareStandby(t, source...)
	s.start()
	s.awaitCopy(source[0])
	return s
}

func (s *server) start() {
	s.t.Helper()
	assert.OK(s.t, s.Start(s.t.Context()))
	s.client.ActiveConnection().ResetConnectBackoff()
}

func (s *server) put(key, value string, opts ...clientv3.OpOption) (revision int64) {
	s.t.Helper()
	resp, err := s.client.Put(limited(s.t), key, value, opts...)
	assert.OK(s.t, err)
	return resp.Header.Revision
}

// putMany writes keys under a prefix, 100 in each revision.
func (s *server) putMany(prefix string, keys int, opts ...clientv3.OpOption) {
	s.t.Helper()
	var puts []clientv3.Op
	for i := range keys {
		puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%05d", prefix, i), fmt.Sprint(i), opts...))
	}
	for batch := range slices.Chunk(puts, 100) {
		_, err := s.client.Txn(limited(s.t)).Then(batch...).Commit()
		assert.OK(s.t, err)
	}
}

func (s *server) deletePrefix(prefix string) {
	s.t.Helper()
	_, err := s.client.Delete(limited(s.t), prefix, clientv3.WithPrefix())
	assert.OK(s.t, err)
}

func (s *server) get(key string, opts ...clientv3.OpOption) *clientv3.GetResponse {
	s.t.Helper()
	resp, err := s.client.Get(limited(s.t), key, opts...)
	assert.OK(s.t, err)
	return resp
}

func (s *server) revision() int64 {
	s.t.Helper()
	return s.get("none").Header.Revision
}

func (s *server) compact(revision int64) {
	s.t.Helper()
	_, err := s.client.Compact(limited(s.t), revision, clientv3.WithCompactPhysical())
	assert.OK(s.t, err)
}

func (s *server) grant(seconds int64) clientv3.LeaseID {
	s.t.Helper()
	resp, err := s.client.Grant(limited(s.t), seconds)
	assert.OK(s.t, err)
	return resp.ID
}

func (s *server) revoke(id clientv3.LeaseID) {
	s.t.Helper()
	_, err := s.client.Revoke(limited(s.t), id)
	assert.OK(s.t, err)
}

// leases describes each lease by its granted TTL and its keys.
func (s *server) leases() map[clientv3.LeaseID]string {
	s.t.Helper()
	list, err := s.client.Leases(limited(s.t))
	assert.OK(s.t, err)
	leases := map[clientv3.LeaseID]string{}
	for _, l := range list.Leases {
		resp, err := s.client.TimeToLive(limited(s.t), l.ID, clientv3.WithAttachedKeys())
		assert.OK(s.t, err)
		slices.SortFunc(resp.Keys, slices.Compare)
		leases[l.ID] = fmt.Sprintf("%d s, keys %q", resp.GrantedTTL, resp.Keys)
	}
	return leases
}

// events returns all events from one revision up to another.
func (s *server) events(from, to int64) (events []*mvccpb.Event) {
	s.t.Helper()
	ctx, cancel := context.WithCancel(limited(s.t))
	defer cancel()
	for resp := range s.client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(from), clientv3.WithPrevKV()) {
		assert.OK(s.t, resp.Err())
		for _, e := range resp.Events {
			if e.Kv.ModRevision <= to {
				events = append(events, e)
			}
		}
		if n := len(resp.Events); n > 0 && resp.Events[n-1].Kv.ModRevision >= to {
			return events
		}
	}
	s.t.Fatalf("the watch of %s ended before revision %d", s.Name, to)
	return nil
}

// snapshot saves a snapshot, and returns its path.
func (s *server) snapshot() string {
	s.t.Helper()
	stream, err := s.client.Snapshot(limited(s.t))
	assert.OK(s.t, err)
	defer stream.Close()
	data, err := io.ReadAll(stream)
	assert.OK(s.t, err)
	path := filepath.Join(s.t.TempDir(), "snapshot.db")
	assert.OK(s.t, os.WriteFile(path, data, 0o600))
	return path
}

// hash describes the server's own data up to a revision. A standby does not pass this call on.
func (s *server) hash(ctx context.Context, revision int64) (string, error) {
	resp, err := pb.NewMaintenanceClient(s.conn).HashKV(ctx, &pb.HashKVRequest{Revision: revision})
	return fmt.Sprintf("%08x, compacted at %d", resp.GetHash(), resp.GetCompactRevision()), err
}

func (s *server) state() *standbypb.StateResponse {
	s.t.Helper()
	state, err := standbypb.NewStandbyClient(s.conn).State(limited(s.t), &standbypb.StateRequest{})
	assert.OK(s.t, err)
	return state
}

// awaitCopy waits until the standby follows, and has the source's present revision.
func (s *server) awaitCopy(source *server) {
	s.t.Helper()
	want := source.revision()
	await.Success(s.t, fmt.Sprint("a copy at revision ", want), func(ctx context.Context) error {
		state, err := standbypb.NewStandbyClient(s.conn).State(ctx, &standbypb.StateRequest{})
		if err == nil && (state.Phase != standbypb.Phase_PHASE_FOLLOWING || state.Revision < want) {
			err = fmt.Errorf("the state is %v", state)
		}
		return err
	})
}

// awaitEqualHash waits until the standby has the source's history and compaction.
func (s *server) awaitEqualHash(source *server) {
	s.t.Helper()
	s.awaitCopy(source)
	revision := source.revision()
	want, err := source.hash(limited(s.t), revision)
	assert.OK(s.t, err)
	await.Success(s.t, "equal hashes", func(ctx context.Context) error {
		got, err := s.hash(ctx, revision)
		if err == nil && got != want {
			err = fmt.Errorf("at revision %d the standby has %s, and the source %s", revision, got, want)
		}
		return err
	})
}

// keelson runs a command against the server, and returns its output.
func (s *server) keelson(args ...string) (string, error) {
	cmd := exec.CommandContext(limited(s.t), launch.Binary(s.t, "keelson"), append(args, "--endpoints="+s.URL())...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// tryCutover allows a long pause, because the machine may be busy.
func (s *server) tryCutover(flags ...string) (string, error) {
	return s.keelson(append([]string{"cutover", "--yes", "--max-pause=30s"}, flags...)...)
}

// ignoreClients is for a test that has just written to the source directly.
const ignoreClients = "--ignore-clients"

func (s *server) cutover(flags ...string) {
	s.t.Helper()
	out, err := s.tryCutover(flags...)
	if state := s.state(); err != nil || state.Phase != standbypb.Phase_PHASE_OWNER {
		s.t.Fatalf("keelson cutover %q: %v, and the state is %v\n%s", flags, err, state, out)
	}
}

// awaitCutover repeats the command until the standby has reached a restarted source.
func (s *server) awaitCutover(flags ...string) {
	s.t.Helper()
	await.Success(s.t, "a cutover", func(context.Context) error {
		if out, err := s.tryCutover(flags...); err != nil {
			return fmt.Errorf("%w\n%s", err, out)
		}
		return nil
	})
}

// checkRefused checks that a cutover fails, and gives the reason.
func (s *server) checkRefused(reason string, flags ...string) {
	s.t.Helper()
	out, err := s.tryCutover(flags...)
	if state := s.state(); err == nil || !strings.Contains(out, reason) || state.Phase == standbypb.Phase_PHASE_OWNER {
		s.t.Fatalf("keelson cutover %q: %v, and the state is %v; want a refusal with %q:\n%s", flags, err, state, reason, out)
	}
}

// awaitStatus waits until the output of keelson status has all the words.
func (s *server) awaitStatus(words ...string) {
	s.t.Helper()
	await.Success(s.t, fmt.Sprintf("a status with %q", words), func(context.Context) error {
		out, _ := s.keelson("status", "-w", "json") // a warning makes the exit code 1
		if slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(out, word) }) {
			return errors.New(out)
		}
		return nil
	})
}

// fenced returns nil if the server refuses a put because of the alarm CORRUPT.
func (s *server) fenced(ctx context.Context) error {
	if _, err := s.client.Put(ctx, "probe", ""); !errors.Is(err, rpctypes.ErrCorrupt) {
		return fmt.Errorf("a put at %s returned %v, want %v", s.Name, err, rpctypes.ErrCorrupt)
	}
	return nil
}

// checkSameHistory compares the keys at each revision from the given one on, and all later events. The standby must be the owner:
// before that, the source would answer for it.
func checkSameHistory(t *testing.T, owner, source *server, from int64) {
	t.Helper()
	last := source.revision()
	for revision := from; revision <= last; revision++ {
		at := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(revision)}
		checkEqual(t, fmt.Sprint("keys at revision ", revision), owner.get("", at...).Kvs, source.get("", at...).Kvs)
	}
	checkEqual(t, "events", owner.events(from+1, last), source.events(from+1, last))
}

func checkEqual[M proto.Message](t *testing.T, what string, got, want []M) {
	t.Helper()
	for i := range min(len(got), len(want)) {
		if !proto.Equal(got[i], want[i]) {
			t.Fatalf("%s: number %d is %v, want %v", what, i, got[i], want[i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("%s: got %d, want %d", what, len(got), len(want))
	}
}
