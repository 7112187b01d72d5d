package standby

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

const freeQuota = 100e6

// growingEtcd sends an endless snapshot, and grows meanwhile.
type growingEtcd struct {
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedKVServer
	perSecond int64
	// cut makes the server deaf and mute from its first snapshot on.
	cut   bool
	deaf  atomic.Bool
	grown atomic.Int64
	ended chan int64 // gets the growth of each download
}

func (e *growingEtcd) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: new(pb.ResponseHeader)}, nil
}

func (e *growingEtcd) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{DbSizeInUse: e.grown.Load(), DbSizeQuota: freeQuota}, nil
}

func (e *growingEtcd) Snapshot(_ *pb.SnapshotRequest, stream pb.Maintenance_SnapshotServer) error {
	e.deaf.Store(e.cut)
	for wait.Sleep(stream.Context(), time.Second) && e.grown.Add(e.perSecond) < freeQuota {
		_ = stream.Send(&pb.SnapshotResponse{Blob: []byte{0}, RemainingBytes: 1}) // the context tells of a failure
	}
	e.ended <- e.grown.Swap(0)
	return errors.New("the snapshot has ended")
}

type cutListener struct {
	net.Listener
	etcd *growingEtcd
	end  context.Context
}

type cutConn struct {
	net.Conn
	cutListener
}

func (l cutListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return cutConn{conn, l}, err
}

func (c cutConn) Close() error { return c.Conn.Close() }

func (c cutConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.etcd.deaf.Load() {
		<-c.end.Done()
	}
	return n, err
}

func (c cutConn) Write(p []byte) (int, error) {
	if c.etcd.deaf.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

// start returns a function that makes one download.
func (e *growingEtcd) start(t *testing.T) (download func() error) {
	const address = "127.0.0.1:1000"
	e.ended = make(chan int64, 10)
	server, listener := grpc.NewServer(), bubble.Listen(t, address)
	pb.RegisterMaintenanceServer(server, e)
	pb.RegisterKVServer(server, e)
	go func() { _ = server.Serve(cutListener{listener, e, t.Context()}) }()
	t.Cleanup(server.Stop)
	s := New(Options{Source: &etcdclient.Options{Endpoints: address, Plain: true, Machine: bubble.Machine(t)}, Dir: t.TempDir})
	t.Cleanup(s.Close)
	return func() error {
		_, err := s.download(t.Context(), &link{endpoint: s.source.endpoints[0], about: Description{Product: productEtcd}})
		return err
	}
}

func TestDownloadSparesTheQuota(t *testing.T) {
	bubble.Each(t, map[string]func(*testing.T){
		"the network stalls": func(t *testing.T) {
			e := &growingEtcd{perSecond: 1e6, cut: true}
			if err := e.start(t)(); err == nil {
				t.Error("the download succeeds")
			}
			if grown := <-e.ended; grown >= freeQuota {
				t.Errorf("the source has filled its quota of %d bytes", grown)
			}
		},
		"a slow download gets the time that the quota allows": func(t *testing.T) {
			e := &growingEtcd{perSecond: 0.3e6}
			download := e.start(t)
			for _, want := range []string{"The next one may take 2m0s", "The next one may take 4m", "half of its free quota"} {
				if err := download(); err == nil || !strings.Contains(err.Error(), want) {
					t.Fatalf("the download returns %v, want %q", err, want)
				}
				<-e.ended
			}
		},
	})
}
