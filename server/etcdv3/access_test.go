package etcdv3

import (
	"testing"

	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	service "github.com/keelson-io/keelson/server/history"
	"github.com/keelson-io/keelson/server/history/historypb"
)

func TestEveryMethodHasARule(t *testing.T) {
	g := New(Options{Store: emptyStore(t), MaxRequestBytes: 1}).Register()
	healthpb.RegisterHealthServer(g, health.NewServer())
	historypb.RegisterHistoryServer(g, service.New(service.Options{}))
	waiting, err := RegisterLocks(g, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer waiting.Stop()
	methods := 0
	for name, info := range g.GetServiceInfo() {
		for _, m := range info.Methods {
			methods++
			if accessTo("/"+name+"/"+m.Name) == denied {
				t.Errorf("/%s/%s has no rule in accessTo: with authentication on, nobody can call it", name, m.Name)
			}
		}
	}
	if methods < 50 {
		t.Errorf("only %d methods were found", methods)
	}
	if got := accessTo("/etcdserverpb.KV/New"); got != denied {
		t.Errorf("a method that nobody knows has the rule %d", got)
	}
}
