package equals

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/protocol/equalspb"
)

// encodeInfo returns a server's description for the roster. Protobuf merges messages that follow each other, and skips unknown
// fields. So the result decodes as either message.
func encodeInfo(m *pb.Member, t *equalspb.Traits) ([]byte, error) {
	info, err := proto.Marshal(m)
	if err != nil {
		return nil, err
	}
	return proto.MarshalOptions{}.MarshalAppend(info, t)
}

// traitsOf returns the traits of a server in the roster. A server whose description cannot be decoded has none.
func traitsOf(s drivers.Server) *equalspb.Traits {
	t := new(equalspb.Traits)
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(s.Info, t); err != nil {
		return nil
	}
	return t
}
