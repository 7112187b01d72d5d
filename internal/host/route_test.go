package host

import (
	"crypto/tls"
	"errors"
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// The rules change after they have admitted a connection, and before it is registered. The change cannot close that connection, so
// the host must route it again.
func TestOutdatedRulesAdmitNobody(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	for _, c := range []struct {
		name   string
		cert   *testcert.Cert
		change func()
	}{
		{"a suspended store", f.create("red"), func() { f.must(f.stores.Suspend(ctx, &adminpb.StoreRequest{Name: "red"})) }},
		{"another client name", f.create("green"), func() {
			settings := &adminpb.StoreSettings{ClientNames: []string{"other"}}
			f.must(f.stores.Set(ctx, &adminpb.StoreSetRequest{Name: "green", Settings: settings, Fields: []string{"client-name"}}))
		}},
		{"another authority for administrators", f.admins.Client("admin"), func() {
			before := f.rules.Load().trust
			f.write("admins.crt", testcert.Root("next").PEM())
			await.Until(t, "the new authority", func() bool { return f.rules.Load().trust != before })
		}},
	} {
		state, outdated := &tls.ConnectionState{PeerCertificates: testcert.List(c.cert)}, f.rules.Load()
		route, err := outdated.route(state)
		if err != nil {
			t.Fatalf("%s: before the change: %v", c.name, err)
		}
		c.change()
		if _, err := f.registerConn(outdated, route.Store, &connection{state: state, hangUp: func() {}}); !errors.Is(err, errRulesChanged) {
			t.Errorf("%s: got %v, want %v", c.name, err, errRulesChanged)
		}
		if _, _, err := f.route(ctx, state, func() {}); err == nil {
			t.Errorf("%s: the new rules admit the connection", c.name)
		}
	}
}
