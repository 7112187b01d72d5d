package etcdv3

import (
	"testing"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// Members have no user. So authentication must not refuse the services that only the peer port has.
func TestServicesOfThePeerPortNeedNoUser(t *testing.T) {
	for _, d := range []grpc.ServiceDesc{peerpb.Peer_ServiceDesc, peerpb.Healing_ServiceDesc, peerspb.Peers_ServiceDesc} {
		for _, m := range d.Methods {
			if method := "/" + d.ServiceName + "/" + m.MethodName; !forMember(method) {
				t.Errorf("%s is refused while authentication is on", method)
			}
		}
	}
}
