package cli

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/standby/cutover"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// move is a source with the key /a, and a standby of three members that has copied it. It runs on simulated time.
type move struct {
	*testing.T
	source     string
	stopSource func()
	standby    []string
	stops      []func()
}

func newMove(t *testing.T) *move {
	source, standby := nt.NewMembers(t, 1), nt.NewMembers(t, 3)
	m := &move{T: t, source: source.Clients[0], standby: standby.Clients}
	_, m.stopSource = source.StartOne(t, 0)
	m.await(m.source, "put /a 1")
	_, m.stops = standby.Start(t, "--standby-of="+m.source)
	time.Sleep(2 * cutover.Window)
	m.await(m.standby[0], "cutover --dry-run")
	return m
}

func (m *move) try(endpoint, line string) (code int, text string) {
	var out strings.Builder
	args := strings.Fields(line + " --endpoints=" + endpoint)
	return Run(m.Context(), &command.Program{Args: args, Stdout: &out, Stderr: &out, Machine: bubble.Machine(m.T)}), out.String()
}

func (m *move) want(endpoint, line string, code int, parts ...string) {
	m.Helper()
	if got, text := m.try(endpoint, line); got != code || !hasAll(text, parts...) {
		m.Fatalf("%s: want the exit code %d and %q, got %d and:\n%s", line, code, parts, got, text)
	}
}

func (m *move) await(endpoint, line string) {
	m.Helper()
	await.Success(m.T, line, func(context.Context) error {
		if code, text := m.try(endpoint, line); code != 0 {
			return errors.New(text)
		}
		return nil
	})
}

// watch opens a stream, and returns the function that closes it.
func (m *move) watch(endpoint string) (stop func()) {
	ctx, stop := context.WithCancel(m.Context())
	stream, err := pb.NewWatchClient(nt.PlainConn(m.T, strings.TrimPrefix(endpoint, "http://"))).Watch(ctx)
	assert.OK(m.T, err)
	assert.OK(m.T, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("/a")}}}))
	_, err = stream.Recv()
	assert.OK(m.T, err)
	return stop
}

func TestCutover(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMove(t)
		first := m.standby[0]
		m.want(m.source, "cutover --yes", 1, "is not a standby")
		for _, endpoint := range m.standby {
			m.want(endpoint, "put /passed 1", 0)
			m.watch(endpoint)
		}
		m.want(first, "cutover --dry-run", 0, "2 keys were compared", "No client was seen", "Nothing was changed")
		m.want(first, "cutover", 1, "give --yes")
		m.want(first, "cutover --accept-loss --yes", 1, "the source responds")

		m.want(m.source, "put /direct 1", 0)
		m.want(first, "cutover --yes", 1, "1 write went to the source directly", "/direct")
		time.Sleep(cutover.Window + time.Second)
		stop := m.watch(m.source)
		m.want(first, "cutover --yes", 1, "1 watch stream")
		m.want(first, "cutover --dry-run --ignore-clients", 0, "1 watch stream")
		stop()

		m.want(first, "cutover --yes", 0, "owns the store now, from revision 6", "Stop the old source at "+m.source)
		m.want(m.source, "put /late 1", 1, "corrupt")
		m.want(m.standby[1], "put /new 1", 0)
		m.want(m.standby[2], "get / --prefix --keys-only", 0, "/a", "/direct", "/new", "/passed")
		m.want(m.standby[2], "cutover -w json", 0, `"outcome":"already_owner"`)
	})
}

func TestCutoverWhileAServerIsDown(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		m := newMove(t)
		m.stops[2]()
		m.await(m.standby[0], "cutover --dry-run --ignore-clients")
		m.want(m.standby[0], "cutover --yes", 1, "n2 cannot be asked")
		m.want(m.standby[0], "cutover --yes --ignore-clients", 0, "n2 cannot be asked", "owns the store now")
	})
}

func TestCutoverAfterLossOfTheSource(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMove(t)
		first := m.standby[0]
		m.stopSource()
		m.await(first, "cutover --accept-loss --dry-run")
		m.want(first, "cutover --yes --ignore-clients", 1, "refused")
		m.want(first, "cutover --accept-loss --yes", 0, "after revision 2 is lost", "raised to 1000000")
		m.want(m.standby[1], "put /new 1", 0)
		m.want(m.standby[2], "get / --prefix --keys-only", 0, "/a", "/new")
	})
}

// The source answers, but another standby has taken over from it, and was then lost.
func TestCutoverFromAFencedSource(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m, other := newMove(t), nt.NewMembers(t, 1)
		_, stop := other.StartOne(t, 0, "--standby-of="+m.source)
		m.await(other.Clients[0], "cutover --yes --ignore-clients")
		stop()
		m.want(m.standby[0], "cutover --yes --ignore-clients", 1, "another store may own its data")
		m.want(m.standby[0], "cutover --dry-run --accept-loss", 1, "another store may own its data")
		m.stopSource()
		m.await(m.standby[0], "cutover --yes --accept-loss")
	})
}

func TestCutoverUsage(t *testing.T) {
	for _, pause := range []string{"0", "-1s", "61s", "2"} {
		wantOutput(t, nil, "cutover --max-pause="+pause, 2, "max-pause")
	}
	wantOutput(t, endpointEnviron(withoutService(t, nt.ServeNode(t), "keelson.v1.Usage")), "cutover", 1, "is not a standby")
}

// An owner does not copy a second source, so the command must not tell the operator to stop that source.
func TestCutoverOfAnOwnerWithAnotherSource(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		m, other, owner := newMove(t), nt.NewMembers(t, 1), nt.NewMembers(t, 1)
		other.StartOne(t, 0)
		_, stop := owner.StartOne(t, 0, "--standby-of="+m.source)
		m.await(owner.Clients[0], "cutover --yes --ignore-clients")
		stop()
		owner.StartOne(t, 0, "--standby-of="+other.Clients[0])
		m.want(owner.Clients[0], "cutover --yes", 1, "this store does not copy it")
	})
}
