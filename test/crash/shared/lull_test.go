package shared

import (
	"fmt"

	"github.com/keelson-io/keelson/test/conformance/history"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// changesAlone is the number of consecutive writes after which a server might assume that it is the only writer.
const changesAlone = 40

// lull checks that a server does not answer from stale state. A single client sends many writes to server A, so that A might assume
// that it is the only writer. The client then writes once to server B, and sends A a request whose answer depends on that write.
// The other clients must be stopped: their writes would cause conflicts, and a conflict brings a server up to date.
func (d *drill) lull() {
	if len(d.servers) < 2 {
		return
	}
	first := d.pick()
	other := (first + 1 + d.rng.IntN(len(d.servers)-1)) % len(d.servers)
	for range changesAlone {
		if d.once(first, d.value("k1")).Unknown {
			return
		}
	}
	lease := int64(1)<<56 | int64(d.asked)
	granted := &pb.LeaseGrantRequest{ID: lease, TTL: 3600}
	held := d.value("k2")
	held.Lease = lease
	switch d.rng.IntN(5) {
	case 0: // use a lease that the other server granted
		d.once(other, granted)
		d.once(first, held)
	case 1: // use a lease that the other server revoked
		d.once(first, granted)
		d.once(other, &pb.LeaseRevokeRequest{ID: lease})
		d.once(first, held)
	case 2: // update a key that the other server changed
		if op := d.once(other, d.value("k2")); op.Revision() != 0 {
			d.once(first, d.ifAt("k2", op.Revision()))
		}
	case 3: // create a key that the other server deleted
		d.once(first, d.value("k2"))
		d.once(other, &pb.DeleteRangeRequest{Key: []byte("k2")})
		d.once(first, d.ifAt("k2", 0))
	case 4: // read, in a transaction, a key that the other server changed
		d.once(other, d.value("k2"))
		d.once(first, &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k2")}}}}})
	}
}

// value returns a put request with a unique value.
func (d *drill) value(key string) *pb.PutRequest {
	d.asked++
	return &pb.PutRequest{Key: []byte(key), Value: fmt.Appendf(nil, "asked %d", d.asked)}
}

// ifAt returns a transaction that puts the key if its mod_revision is rev, and otherwise reads the key.
func (d *drill) ifAt(key string, rev int64) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: []byte(key), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: rev}}},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: d.value(key)}}},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}},
	}
}

// once sends one request to a server and records the outcome.
func (d *drill) once(server int, request proto.Message) *history.Op {
	op := &history.Op{Client: clients + len(d.servers), Server: server, Request: request}
	d.recorder.Do(d.t.Context(), d.conns[server], op, requestTimeout)
	return op
}
