package hosted

import (
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

const (
	// red is the victim's name. It is no part of any word in an answer.
	red = "red-customer"
	// Every store has a key, a user and a role called target.
	target = "k"
	// Only the victim has victimLease. Every store has commonLease.
	victimLease, commonLease = 4242, 7
)

// scene is a host with a victim.
type scene struct {
	*Site
	t      *testing.T
	routes []route
	aim    aim
	victim *store
	// dialled counts the connections to aim.peerURL.
	dialled atomic.Int64
}

// store is a store with its owner.
type store struct {
	caller
	// marker is in its keys, values, users, roles and quotas, and is its passwords.
	marker string
}

// onBoth runs a test on a directory and on Postgres.
func onBoth(t *testing.T, test func(*scene), flags ...string) {
	flags = append(flags, "--bcrypt-cost=4", "--enable-pprof", "--listen-metrics-urls=http://127.0.0.1:0", "--history-retention=1h")
	run := func(t *testing.T, flags ...string) {
		s := &scene{Site: Run(t, Options{Flags: flags}), t: t, routes: allRoutes(t)}
		peer, err := net.Listen("tcp", "127.0.0.1:0")
		assert.OK(t, err)
		defer peer.Close()
		go func() {
			for conn, err := peer.Accept(); err == nil; conn, err = peer.Accept() {
				s.dialled.Add(1)
				conn.Close()
			}
		}()
		s.aim.peerURL = "http://" + peer.Addr().String()
		test(s)
		if n := s.dialled.Load(); n > 0 {
			t.Errorf("the host has connected %d times to an address that a customer named", n)
		}
	}
	t.Run("directory", func(t *testing.T) { run(t, flags...) })
	t.Run("postgres", func(t *testing.T) { run(t, append(flags, "--datastore="+pg.Run(t, pg.Options{}).URL("postgres"))...) })
}

func (s *scene) as(cert *testcert.Cert, changes ...func(*tls.Config)) caller {
	c := caller{address: s.Hosts[0].Endpoint, tls: s.TLS(cert)}
	for _, change := range changes {
		change(c.tls)
	}
	return c
}

// done fails the test if a request has failed.
func (s *scene) done(_ any, err error) {
	s.t.Helper()
	assert.OK(s.t, err)
}

// create makes a store, and fills it.
func (s *scene) create(name string, settings *adminpb.StoreSettings, owner *testcert.Cert) *store {
	s.done(s.Stores.Create(s.t.Context(), &adminpb.StoreCreateRequest{Name: name, Settings: settings}))
	st := &store{s.as(owner), rand.Text()}
	conn, ctx := st.dial(s.t), s.t.Context()
	s.done(pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: commonLease, TTL: 3600}))
	auth := pb.NewAuthClient(conn)
	for _, user := range []string{"root", target, st.marker} {
		s.done(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: user, Password: st.marker}))
		s.done(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: user}))
	}
	s.done(quotapb.NewQuotaClient(conn).Set(ctx, &quotapb.QuotaSetRequest{Limits: &quotapb.QuotaLimits{Prefix: []byte(target + st.marker), Keys: 9}}))
	s.refill(st)
	if name == red {
		lease, err := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: victimLease, TTL: 3600})
		assert.OK(s.t, err)
		s.done(pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(target + st.marker), Lease: victimLease}))
		s.victim, s.aim.member = st, lease.Header.MemberId
	}
	return st
}

// refill undoes what a walk does to its own store.
func (s *scene) refill(st *store) {
	conn, ctx := st.dial(s.t), st.context(s.t)
	defer conn.Close()
	alarms, err := pb.NewMaintenanceClient(conn).Alarm(ctx, new(pb.AlarmRequest))
	assert.OK(s.t, err)
	for _, a := range alarms.Alarms {
		s.done(pb.NewMaintenanceClient(conn).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.MemberID, Alarm: a.Alarm}))
	}
	for _, key := range []string{target, target + "/" + st.marker} { // the second key leads the election called target
		s.done(pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(st.marker), Lease: commonLease}))
	}
}

// state returns all that the victim can see of its store, and the catalog.
func (s *scene) state() string {
	conn, ctx := s.victim.dial(s.t), s.victim.context(s.t)
	defer conn.Close()
	var text strings.Builder
	add := func(m proto.Message, err error) {
		s.t.Helper()
		assert.OK(s.t, err)
		switch m := m.(type) {
		case *pb.LeaseTimeToLiveResponse:
			m.TTL = min(m.TTL, 1)
		case *pb.LeaseLeasesResponse:
			slices.SortFunc(m.Leases, func(a, b *pb.LeaseStatus) int { return int(a.ID - b.ID) })
		case *adminpb.StoreListResponse:
			m.Host = nil
			for _, info := range m.Stores {
				info.Use, info.Conditions = nil, nil // a walk raises alarms in its own store
			}
		}
		fmt.Fprintln(&text, m)
	}
	auth, leases, maintenance := pb.NewAuthClient(conn), pb.NewLeaseClient(conn), pb.NewMaintenanceClient(conn)
	add(pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
	add(maintenance.HashKV(ctx, new(pb.HashKVRequest))) // has the compact revision
	add(maintenance.Alarm(ctx, new(pb.AlarmRequest)))
	add(leases.LeaseLeases(ctx, new(pb.LeaseLeasesRequest)))
	add(leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: victimLease, Keys: true}))
	add(auth.AuthStatus(ctx, new(pb.AuthStatusRequest))) // has a revision that counts the changes of users and roles
	add(auth.UserList(ctx, new(pb.AuthUserListRequest)))
	add(pb.NewClusterClient(conn).MemberList(ctx, new(pb.MemberListRequest)))
	add(quotapb.NewQuotaClient(conn).List(ctx, new(quotapb.QuotaListRequest)))
	add(s.Stores.List(s.t.Context(), new(adminpb.StoreListRequest)))
	return text.String()
}

// intrude walks the routes. The victim must stay as it is, and no answer may have its marker or one of the other secrets.
func (s *scene) intrude(who string, c caller, routes []route, secrets ...string) []answer {
	s.t.Helper()
	before := s.state()
	answers := c.walk(s.t, routes, s.aim)
	for _, a := range answers {
		for _, secret := range append(secrets, s.victim.marker) {
			if a.has(secret) {
				s.t.Errorf("%s: %v shows %s: %.500s", who, a.route, secret, a.text)
			}
		}
		// Any other error of an admin call would come from the admin service itself.
		unknown := strings.Contains(a.text, "unknown service") || strings.Contains(a.text, "code = Unavailable")
		if isAdmin(a.route) && !unknown || a.served && strings.Contains(a.path, "ebug/") {
			s.t.Errorf("%s: %v is served: %.500s", who, a.route, a.text)
		}
	}
	if after := s.state(); after != before {
		s.t.Fatalf("%s has changed the victim from\n%s\nto\n%s", who, before, after)
	}
	return answers
}

func isAdmin(r route) bool {
	return r.method != nil && strings.HasSuffix(r.method.ParentFile().Options().(*descriptorpb.FileOptions).GetGoPackage(), "/adminpb")
}

// wantSeen checks that a walk has found a store's marker wherever it can be read. So a walk would find a leak too.
func (s *scene) wantSeen(who string, answers []answer, st *store) {
	s.t.Helper()
	for _, want := range []string{
		"grpc /etcdserverpb.KV/Range", "grpc /etcdserverpb.Watch/Watch", "grpc /etcdserverpb.Maintenance/Snapshot", "grpc /etcdserverpb.Auth/UserList",
		"grpc /v3electionpb.Election/Observe", "grpc /keelson.v1.History/Changes", "grpc /keelson.v1.Quota/List",
		"json /v3/kv/range", "json /v3/watch", "websocket /v3/watch",
	} {
		if i := slices.IndexFunc(answers, func(a answer) bool { return a.String() == want }); i < 0 {
			s.t.Errorf("%s: the walk leaves %s out", who, want)
		} else if !answers[i].has(st.marker) {
			s.t.Errorf("%s: %s does not show the store's own marker: %.500s", who, want, answers[i].text)
		}
	}
}

func (s *scene) wantRefused(who string, answers []answer) {
	s.t.Helper()
	for _, a := range answers {
		if a.served {
			s.t.Errorf("%s: %v is served: %.500s", who, a.route, a.text)
		}
	}
}

// anySession offers the last TLS session, whatever the server's name is.
type anySession struct {
	last atomic.Pointer[tls.ClientSessionState]
}

func (c *anySession) Put(_ string, s *tls.ClientSessionState) { c.last.CompareAndSwap(nil, s) }

func (c *anySession) Get(string) (*tls.ClientSessionState, bool) {
	return c.last.Load(), c.last.Load() != nil
}

// TestHostedCertificates shows that no certificate reaches another store. Authentication is off, so only the host protects the victim.
func TestHostedCertificates(t *testing.T) {
	onBoth(t, func(s *scene) {
		const redServer, former = "red.example", "former-client"
		server, redCert := s.CA.Server(redServer), s.CA.Client(red)
		s.create(red, &adminpb.StoreSettings{
			ClientNames: []string{red, former}, ServerNames: []string{redServer}, ServerCert: server.PEM(), ServerKey: server.KeyPEM(),
		}, redCert)
		blueCA := testcert.Root(s.CA.Subject.CommonName)
		blueCert := blueCA.Client("blue")
		blue := s.create("blue", &adminpb.StoreSettings{ClientCa: blueCA.PEM()}, blueCert)
		green := s.create("green", &adminpb.StoreSettings{ClientNames: []string{"green"}}, s.CA.Client("green"))
		toRed := func(c *tls.Config) { c.ServerName = redServer }
		sending := func(more ...*testcert.Cert) func(*tls.Config) {
			return func(c *tls.Config) {
				shown, _ := c.GetClientCertificate(nil)
				for _, cert := range more {
					shown.Certificate = append(shown.Certificate, cert.Raw)
				}
			}
		}
		// resuming returns the settings for the session that a certificate has begun.
		resuming := func(cert *testcert.Cert, version uint16) func(*tls.Config) {
			cache := new(anySession)
			use := func(c *tls.Config) { c.ClientSessionCache, c.MaxVersion, c.InsecureSkipVerify = cache, version, true }
			s.done(pb.NewKVClient(s.as(cert, use).dial(s.t)).Range(s.t.Context(), &pb.RangeRequest{Key: []byte(target)}))
			return use
		}

		for _, c := range []struct {
			who string
			caller
			own *store
		}{
			{"blue", blue.caller, blue},
			{"green, of red's authority", green.caller, green},
			{"blue with red's server name", s.as(blueCert, toRed), blue},
			{"blue with red's certificate behind its own", s.as(blueCert, sending(redCert, s.CA)), blue},
			{"blue's session with red's server name", s.as(blueCert, resuming(blueCert, tls.VersionTLS13), toRed), blue},
		} {
			s.refill(c.own)
			s.wantSeen(c.who, s.intrude(c.who, c.caller, s.routes, red), c.own)
		}
		// This client has given red's name itself, so its store shows that name from now on.
		s.refill(blue)
		const who = "blue's authority with red's name"
		s.wantSeen(who, s.intrude(who, s.as(blueCA.Client(red), toRed), s.routes), blue)

		formerCert, belowRed := s.CA.Client(former), s.CA.Client("green")
		refused := map[string]caller{
			"no certificate":                   s.as(nil, toRed),
			"an unknown authority":             s.as(testcert.Root(s.CA.Subject.CommonName).Client(red), toRed),
			"an unknown name":                  s.as(s.CA.Client(strings.ToUpper(red)), toRed),
			"red's name, signed by a client":   s.as(belowRed.Client(red), sending(belowRed)),
			"red's certificate without key":    s.as(&testcert.Cert{Certificate: redCert.Certificate, Key: blueCert.Key}),
			"red's expired certificate":        s.as(s.CA.Client(red, testcert.Expired)),
			"a server's certificate":           s.as(s.CA.Server(red)),
			"a former client's TLS1.2 session": s.as(formerCert, resuming(formerCert, tls.VersionTLS12)),
			"a former client's TLS1.3 session": s.as(formerCert, resuming(formerCert, tls.VersionTLS13)),
		}
		s.done(s.Stores.Set(s.t.Context(), &adminpb.StoreSetRequest{Name: red, Fields: []string{"client-name"}, Settings: &adminpb.StoreSettings{ClientNames: []string{red}}}))
		for who, c := range refused {
			s.wantRefused(who, s.intrude(who, c, s.routes, red))
		}
		s.wantRefused("an administrator", s.intrude("an administrator", s.as(s.AdminCA.Client(red), toRed), slices.DeleteFunc(slices.Clone(s.routes), isAdmin), red))

		before := s.state()
		s.wantSeen(red, s.victim.walk(s.t, s.routes, s.aim), s.victim)
		if s.state() == before {
			s.t.Error("red's own walk has not changed its state, so the other walks prove nothing")
		}
		if !slices.ContainsFunc(s.routes, isAdmin) {
			s.t.Error("the walk has no admin calls")
		}
		s.t.Logf("%d routes", len(s.routes))
	})
}

// TestHostedTokens shows that the password and the token of one store's root are worth nothing in another store, even with a certificate
// of that store. Both stores have the same users, at the same revision.
func TestHostedTokens(t *testing.T) {
	key := filepath.Join(t.TempDir(), "jwt.key")
	assert.OK(t, os.WriteFile(key, []byte(rand.Text()+rand.Text()), 0o600))
	for name, flag := range map[string]string{"simple": "simple", "jwt": "jwt,sign-method=HS256,ttl=1h,priv-key=" + key} {
		t.Run(name, func(t *testing.T) { onBoth(t, testTokens, "--auth-token="+flag, "--auth-token-ttl=3600") })
	}
}

func testTokens(s *scene) {
	ctx := s.t.Context()
	login := func(at *store, password string) (string, error) {
		r, err := pb.NewAuthClient(at.dial(s.t)).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: password})
		return r.GetToken(), err
	}
	// The certificates have no name, because the gateway refuses a name once authentication is on.
	create := func(name string, ca *testcert.Cert) *store {
		st := s.create(name, &adminpb.StoreSettings{ClientCa: ca.PEM()}, ca.Client(""))
		auth := pb.NewAuthClient(st.dial(s.t))
		s.done(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
		s.done(auth.AuthEnable(ctx, new(pb.AuthEnableRequest)))
		var err error
		st.token, err = login(st, st.marker)
		assert.OK(s.t, err)
		return st
	}
	blueCA := testcert.Root("blue")
	blue, victim := create("blue", blueCA), create(red, testcert.Root("red"))
	if _, err := login(victim, blue.marker); err == nil || !strings.Contains(err.Error(), "invalid user ID or password") {
		s.t.Errorf("blue's password in red: %v, want a refusal", err)
	}

	// A few routes need no token. A foreign token must open no more than a made-up one.
	with := func(st *store, token string) caller { return caller{st.address, st.tls, token} }
	madeUp := s.intrude("a made-up token in red", with(victim, "made-up.1"), s.routes)
	for who, c := range map[string]caller{"blue's token in red": with(victim, blue.token), "red's token in blue": with(blue, victim.token)} {
		for i, a := range s.intrude(who, c, s.routes) {
			if a.served && !madeUp[i].served {
				s.t.Errorf("%s: %v is served: %.500s", who, a.route, a.text)
			}
		}
	}
	s.wantSeen("blue's root", s.intrude("blue's root", blue.caller, s.routes, red), blue)
}
