package catalog

import (
	"crypto/mldsa"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

type cert = testcert.Cert

// entry returns a store with its own authority, or with the host's if ca is nil.
func entry(name string, ca *cert, clients ...string) *Entry {
	s := &Entry{Name: name, State: Active, ClientNames: clients}
	if ca != nil {
		s.ClientCA = ca.PEM()
	}
	return s
}

func with(s *Entry, change func(*Entry)) *Entry {
	change(s)
	return s
}

func listing(stores ...*Entry) *Listing {
	l := &Listing{Stores: map[string]*Entry{}}
	for _, s := range stores {
		l.Stores[s.Name] = s
	}
	return l
}

// reach returns the name of the store that certificates reach, or "admin", "none" or "ambiguous".
func reach(t *testing.T, r *Router, certs ...*cert) string {
	t.Helper()
	route, err := r.Route(testcert.List(certs...), time.Now())
	switch {
	case errors.Is(err, ErrNoStore):
		return "none"
	case errors.Is(err, ErrAmbiguous):
		return "ambiguous"
	case err != nil || len(route.Chains) == 0 || route.Chains[0][0] != certs[0].Certificate:
		t.Fatalf("Route returned %v, %v", route, err)
	case route.Store == nil:
		return "admin"
	}
	return route.Store.Name
}

func TestRoute(t *testing.T) {
	host, admin, blueCA, other := testcert.Root("host"), testcert.Root("admin"), testcert.Root("blue"), testcert.Root("other")
	red, blue := entry("red", nil, "red"), entry("blue", blueCA)
	twin := testcert.Root("host", func(c *cert) { c.SubjectKeyId = host.SubjectKeyId })
	middle := host.Authority("middle")
	low := middle.Authority("low")
	forged := blueCA.Authority("middle", testcert.Like(middle))
	adminLow := admin.Authority("low")
	pinned := other.Client("red")
	type certs = []*cert
	for _, c := range []struct {
		name   string
		stores []*Entry
		certs  certs
		want   string
	}{
		{"name", []*Entry{red, blue}, certs{host.Client("red")}, "red"},
		{"other name", []*Entry{red, blue}, certs{host.Client("Red")}, "none"},
		{"no certificate", []*Entry{red}, nil, "none"},
		{"administrator with a store's name", []*Entry{red}, certs{admin.Client("red")}, "admin"},
		{"blue signs red", []*Entry{red, blue}, certs{blueCA.Client("red")}, "blue"},
		{"unknown authority", []*Entry{red, blue}, certs{other.Client("red"), other}, "none"},
		{"expired", []*Entry{red}, certs{host.Client("red", testcert.Expired)}, "none"},
		{"server's certificate", []*Entry{red}, certs{host.Server("red")}, "none"},
		{"signed by a client", []*Entry{red}, func() certs { c := host.Client("x"); return certs{c.Client("red"), c} }(), "none"},
		{"another's certificate appended", []*Entry{red, blue}, certs{blueCA.Client("x"), host.Client("red"), admin.Client("a"), admin}, "blue"},
		{"deleted", []*Entry{with(entry("red", nil, "red"), func(s *Entry) { s.State = Deleted })}, certs{host.Client("red")}, "red"},
		{"entry without a rule", []*Entry{entry("red", nil)}, certs{host.Client("red")}, "none"},
		{"own certificate as authority", []*Entry{entry("pin", pinned)}, certs{pinned}, "pin"},
		{"copied subject and key ID", []*Entry{red, entry("blue", twin)}, certs{twin.Client("red")}, "blue"},
		{"victim of that copy", []*Entry{red, entry("blue", twin)}, certs{host.Client("red")}, "red"},
		{"intermediates", []*Entry{red}, certs{low.Client("red"), low, middle}, "red"},
		{"missing intermediate", []*Entry{red}, certs{low.Client("red"), low}, "none"},
		{"intermediate as authority", []*Entry{entry("blue", low)}, certs{low.Client("x")}, "blue"},
		{"blue cross-signs the host", []*Entry{red, entry("blue", blueCA)}, certs{host.Client("red")}, "red"},
		{"client presents that", []*Entry{red, blue}, certs{host.Client("red"), blueCA.Authority("host", testcert.Like(host))}, "ambiguous"},
		{"host cross-signs blue", []*Entry{red, blue}, certs{blueCA.Client("red"), host.Authority("blue", testcert.Like(blueCA))}, "ambiguous"},
		{"blue forges red's intermediate", []*Entry{red, entry("blue", forged)}, certs{middle.Client("red"), middle}, "red"},
		{"the same with a name", []*Entry{red, entry("blue", forged, "x")}, certs{middle.Client("red"), middle}, "red"},
		{"blue below the host", []*Entry{red, entry("blue", low)}, certs{low.Client("red"), low, middle}, "ambiguous"},
		{"blue below the host signs a name that is not its own", []*Entry{red, entry("blue", low, "x")}, certs{low.Client("red"), low, middle}, "ambiguous"},
		{"it hides behind a second certificate", []*Entry{red, entry("blue", low, "x")},
			certs{low.Client("red"), middle.Authority("low", testcert.Like(low)), middle}, "ambiguous"},
		{"blue below the administrators", []*Entry{entry("blue", adminLow, "x")}, certs{adminLow.Client("root"), adminLow}, "ambiguous"},
		{"blue has the administrators' authority", []*Entry{entry("blue", admin)}, certs{admin.Client("root")}, "ambiguous"},
		{"host's authority as --client-ca", []*Entry{red, entry("blue", host, "blue")}, certs{host.Client("blue")}, "blue"},
		{"rules have come to overlap", []*Entry{red, entry("blue", host)}, certs{host.Client("red")}, "ambiguous"},
		{"one key in two certificates", []*Entry{red, entry("blue", testcert.Root("host", testcert.Like(host)))}, certs{host.Client("red")}, "ambiguous"},
		{"expired copy of the key", []*Entry{red, entry("blue", testcert.Root("host", testcert.Like(host), testcert.Expired), "blue")}, certs{host.Client("blue")}, "none"},
		{"rotation", []*Entry{with(entry("blue", blueCA), func(s *Entry) { s.ClientCA += other.PEM() })},
			certs{other.Client("x"), blueCA.Authority("other", testcert.Like(other))}, "blue"},
		{"too many certificates", []*Entry{red}, certs{host.Client("red"), low, low, low, low, low, low, low, low, low, low}, "none"},
	} {
		r := NewRouter(listing(c.stores...), Trust{Host: testcert.List(host), Admin: testcert.List(admin)}, nil)
		if got := reach(t, r, c.certs...); got != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got, c.want)
		}
	}
}

// Go's verifier gives up after 100 signatures.
func TestManyAuthoritiesWithOneSubject(t *testing.T) {
	l := listing()
	var authorities []*cert
	for i := range 120 {
		authorities = append(authorities, testcert.Root("etcd-ca"))
		s := entry(fmt.Sprint("s", i), authorities[i])
		if err := Check(s, l, Trust{}); err != nil {
			t.Fatal(err)
		}
		l.Stores[s.Name] = s
	}
	withID := func(ca *cert, id []byte) *cert {
		copied := *ca.Certificate
		copied.SubjectKeyId = id
		return (&cert{Certificate: &copied, Key: ca.Key}).Client("x")
	}
	r := NewRouter(l, Trust{}, nil)
	for i, ca := range authorities {
		if got := reach(t, r, ca.Client("x")); got != fmt.Sprint("s", i) {
			t.Fatalf("the client of store %d reached %s", i, got)
		}
	}
	if n := len(r.searches.done.entries); n != 0 {
		t.Errorf("certificates with key IDs needed %d long searches", n)
	}
	bare, misled := withID(authorities[7], nil), withID(authorities[8], authorities[9].SubjectKeyId)
	late := testcert.Root("etcd-ca")
	early := withID(late, nil)
	check := func(want string) {
		t.Helper()
		for range 2 {
			if got := reach(t, r, bare) + " " + reach(t, r, misled) + " " + reach(t, r, early); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
	}
	check("s7 s8 none")
	r = NewRouter(l.With("late", entry("late", late)).With("s7", nil), Trust{}, r)
	check("none s8 late")
}

func serving(s *Entry, c *cert, names ...string) *Entry {
	s.ServerCert, s.ServerKey, s.ServerNames = c.PEM(), c.KeyPEM(), names
	return s
}

func TestServerCertificate(t *testing.T) {
	ca := testcert.Root("ca")
	var r *Router
	for _, c := range []*cert{ca.Server("a.example"), ca.Server("a.example")} {
		r = NewRouter(listing(serving(entry("a", ca), c, "a.example")), Trust{}, r)
		if got := r.ServerCertificate("A.example"); got == nil || !got.Leaf.Equal(c.Certificate) {
			t.Error("the store's current certificate is not chosen")
		}
	}
	if r.ServerCertificate("") != nil || r.ServerCertificate("b.example") != nil {
		t.Error("an unknown name has a certificate")
	}
}

func TestCheck(t *testing.T) {
	host, admin, blue, free, top := testcert.Root("host"), testcert.Root("admin"), testcert.Root("blue"), testcert.Root("free"), testcert.Root("top")
	gone := testcert.Root("gone")
	trust := Trust{Host: testcert.List(host), Admin: testcert.List(admin), Server: host.Server("*.host.example").Certificate}
	all := listing(entry("red", nil, "red"), serving(entry("blue", blue), blue.Server("blue.example"), "blue.example"),
		entry("low", top.Authority("low")), with(entry("gone", gone), func(s *Entry) { s.State = Deleted }), entry("legacy", admin))
	server := func(name string) *Entry { return serving(entry("x", free), free.Server(name), name) }
	plus := func(s *Entry, text string) *Entry { return with(s, func(s *Entry) { s.ClientCA += text }) }
	lattice, err := mldsa.GenerateKey(mldsa.MLDSA65())
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		store *Entry
		want  string
	}{
		{entry("x", nil, "x"), ""},
		{entry("x", free, "red"), ""},
		{entry("x", host, "x"), ""},
		{plus(entry("x", host, "x"), host.Authority("middle").PEM()), ""},
		{entry("x", top.Authority("sibling")), ""},
		{entry("x", testcert.Root("blue", func(c *cert) { c.SubjectKeyId = blue.SubjectKeyId })), ""},
		{entry("red", nil, "red", "more"), ""},
		{with(entry("legacy", admin), func(s *Entry) { s.Quota = 1 }), ""},
		{server("x.example"), ""},
		{entry("X", free), "store's name"},
		{entry("a_b", free), "store's name"},
		{entry("../a", free), "store's name"},
		{entry(strings.Repeat("a", MaxName+1), free), "1 to 36"},
		{with(entry("x", free), func(s *Entry) { s.Quota = -1 }), "negative"},
		{entry("x", nil), "no clients"},
		{entry("x", nil, ""), "common name"},
		{entry("x", nil, "a\x1b"), "control"},
		{entry("x", nil, "a", "a"), "twice"},
		{entry("x", nil, make([]string, 65)...), "at most 64"},
		{entry("x", nil, "x", "red"), `"red" already admits`},
		{entry("x", host, "red"), `"red" already admits`},
		{entry("x", host), "give --client-name"},
		{entry("x", blue, "x"), `"blue" admits every`},
		{entry("x", free.Authority("renamed", testcert.Like(blue))), `"blue" admits every`},
		{plus(entry("x", free), blue.PEM()), `"blue" admits every`},
		{entry("x", gone), "delete --purge gone"},
		{entry("x", admin, "x"), "--admin-ca-file"},
		{entry("x", admin.Authority("a"), "x"), "for the administrators"},
		{entry("x", host.Authority("a"), "x"), `for the store "red"`},
		{entry("x", blue.Authority("blue")), `for the store "blue"`},
		{entry("x", top), `"low" could reach`},
		{entry("x", free.Client("c")), "not a CA"},
		{entry("x", testcert.Root("post-quantum", testcert.Key(lattice))), ""},
		{plus(entry("x", free), free.KeyPEM()), "only certificates"},
		{plus(entry("x", free), free.PEM()[:100]), "damaged"},
		{plus(entry("x", free), strings.Repeat(free.PEM(), 16)), "at most 16"},
		{plus(entry("x", free), strings.Repeat("\n", MaxPEM)), "64 KiB"},
		{server("blue.example"), "already has the server name"},
		{server("red.host.example"), "host's --cert-file"},
		{server("*.example"), "wildcard"},
		{server("10.0.0.1"), "IP address"},
		{serving(entry("x", free), free.Server("a.example"), "b.example"), "not valid for"},
		{serving(entry("x", free), free.Server("a.example")), "all three"},
		{serving(entry("x", free), free.Server("a.example", func(c *cert) { c.ExtKeyUsage[0] = x509.ExtKeyUsageClientAuth }), "a.example"), "serverAuth"},
		{with(server("a.example"), func(s *Entry) { s.ServerKey = free.KeyPEM() }), "does not match"},
		{with(server("a.example"), func(s *Entry) { s.ServerCert += s.ServerKey }), "private key"},
	} {
		if err := Check(c.store, all, trust); (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s %q: got %v, want %q", c.store.Name, c.store.ClientNames, err, c.want)
		}
	}
	if err := Check(entry("x", nil, "x"), all, Trust{}); err == nil {
		t.Error("a name without any authority is accepted")
	}
}
