package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/test/conformance/history"
)

// loadAndSettle runs the load for a while without faults. Afterwards every member has all writes.
func (d *drill) loadAndSettle() {
	d.t.Helper()
	if err := d.during(func() error { return d.awaitProgress(d.up()...) }); err != nil {
		d.t.Fatal(err)
	}
}

// TestQuorumLost kills two of three members. Until a killed member restarts, requests that need a majority must fail with
// the same errors as on etcd. Other requests must succeed.
func TestQuorumLost(t *testing.T) {
	d := newDrill(t, 3)
	d.form(3)
	d.loadAndSettle()
	leader, err := d.anyLeader()
	if err != nil {
		t.Fatal(err)
	}
	rest := d.others(leader)
	if err := d.each(rest, func(n int) error { return d.members[n].kill() }); err != nil {
		t.Fatal(err)
	}
	if err := d.checkWithoutQuorum(leader); err != nil {
		t.Fatalf("-seed=%d: member %d alone: %v\n%s", d.seed, leader, err, d.tails())
	}
	if err := errors.Join(d.begin(rest[0]), d.serve(leader, rest[0]), d.awaitStatus(leader, http.StatusOK, "/health", "/readyz", "/livez")); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(d.begin(rest[1]), d.serve(0, 1, 2)); err != nil {
		t.Fatal(err)
	}
	d.loadAndSettle()
	d.finish()
}

// checkWithoutQuorum checks the health endpoints, reads, writes and watches of a member without a majority.
func (d *drill) checkWithoutQuorum(n int) error {
	err := d.awaitStatus(n, http.StatusServiceUnavailable, "/health", "/readyz")
	err = errors.Join(err, d.awaitStatus(n, http.StatusOK, "/health?serializable=true", "/livez"))
	past := everything()
	past.Serializable = true
	requests := []proto.Message{past, everything(), d.value("k0"), past, &pb.LeaseGrantRequest{ID: 99, TTL: 3600}}
	var numbers []int
	for i := range requests {
		numbers = append(numbers, i)
	}
	err = errors.Join(err, d.each(numbers, func(i int) error {
		op := d.once(d.t.Context(), n, requests[i])
		switch {
		case op == nil:
			return errors.New("no connection")
		case op.Serializable():
			return op.Err
		case op.Late || !isUnavailable(op.Err):
			return fmt.Errorf("without a majority: %v: %w", op, op.Err)
		}
		return nil
	}))
	return errors.Join(err, d.checkWatchEnds(n))
}

// isUnavailable reports whether err is one of the errors that etcd returns when it lacks a majority.
// DeadlineExceeded is among them: without a leader, a write reaches the server's own deadline after a few seconds.
func isUnavailable(err error) bool {
	return status.Code(err) == codes.DeadlineExceeded || slices.ContainsFunc([]error{
		rpctypes.ErrGRPCTimeout, rpctypes.ErrGRPCTimeoutDueToLeaderFail, rpctypes.ErrGRPCTimeoutDueToConnectionLost,
		rpctypes.ErrGRPCTimeoutWaitAppliedIndex, rpctypes.ErrGRPCNoLeader, rpctypes.ErrGRPCLeaderChanged,
	}, func(known error) bool { return history.Is(err, known) })
}

// checkWatchEnds opens a watch with etcd's "require leader" option. The watch must end with the "no leader" error.
func (d *drill) checkWatchEnds(n int) error {
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(d.t.Context(), rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader), requestTimeout)
	defer cancel()
	stream, err := pb.NewWatchClient(d.conn(n)).Watch(ctx)
	if err != nil {
		return err
	}
	create := &pb.WatchCreateRequest{Key: []byte("k")}
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv returns the error
	for err == nil {
		_, err = stream.Recv()
	}
	if !history.Is(err, rpctypes.ErrGRPCNoLeader) {
		return fmt.Errorf("a watch that wants a leader ended with: %w", err)
	}
	return nil
}

// awaitStatus waits until member n answers each path with the given HTTP status.
func (d *drill) awaitStatus(n, code int, paths ...string) error {
	for _, path := range paths {
		err := d.until(fmt.Sprintf("status %d of %s at member %d", code, path, n), func(ctx context.Context) error {
			request, err := http.NewRequestWithContext(ctx, http.MethodGet, d.members[n].URL()+path, nil)
			if err != nil {
				return err
			}
			client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: (&net.Dialer{}).DialContext}}
			r, err := client.Do(request)
			if err != nil {
				return err
			}
			defer r.Body.Close()
			text, err := io.ReadAll(r.Body)
			if err == nil && r.StatusCode != code {
				err = fmt.Errorf("status %d: %s", r.StatusCode, text)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}
