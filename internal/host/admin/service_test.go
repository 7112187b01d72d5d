package admin

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// world is a catalog and a host in memory. It fails steps on request.
// At each step it checks that each store has its data, that all data are listed, and that none are dropped while in use.
type world struct {
	*Service
	t       *testing.T
	trust   catalog.Trust
	listing *catalog.Listing
	data    map[string]string // the content of each location
	// applied is the listing of this host, and awaited is the version of the others.
	applied *catalog.Listing
	awaited int64
	stats   map[string]Stats
	health  Health
	logged  bytes.Buffer

	// steps counts the calls that reach the world. Those from failFrom to failTo fail, as do the answers of calls.
	steps, failFrom, failTo int
	twice                   bool   // each callback runs again after its change, as after a lost connection
	during                  func() // is called once, in the next Make
}

func newWorld(t *testing.T) *world {
	w := &world{t: t, trust: catalog.Trust{Host: testcert.List(testcert.Root("host"))}, data: map[string]string{}}
	w.listing = &catalog.Listing{Version: 1, Stores: map[string]*catalog.Entry{}}
	w.applied = w.listing
	w.Service = New(Options{Catalog: w, Host: w, Logger: slog.New(slog.NewTextHandler(&w.logged, nil))})
	return w
}

var errFault = errors.New("injected fault")

func (w *world) do(effect func() error) error {
	if w.steps++; w.steps >= w.failFrom && w.steps <= w.failTo {
		return errFault
	}
	err := effect()
	listed := map[string]bool{}
	for _, e := range w.listing.Stores {
		if listed[e.Location] = true; e.Location != "" && !slices.Contains([]string{"empty", "new"}, w.data[e.Location]) {
			w.t.Fatalf("the store %+v has the data %q", e, w.data[e.Location])
		}
		for _, r := range e.Retired {
			listed[r.Location] = true
		}
	}
	for location := range w.data {
		if !listed[location] {
			w.t.Fatalf("no entry lists %s", location)
		}
	}
	if w.steps++; w.steps >= w.failFrom && w.steps <= w.failTo {
		return errFault
	}
	return err
}

func (w *world) Read(context.Context, int64) (*catalog.Listing, error) {
	return w.listing, w.do(func() error { return nil })
}

func (w *world) Update(_ context.Context, name string, change edit) (*catalog.Listing, error) {
	once := func() error {
		e, err := change(w.listing, time.Now())
		if err == nil && e != w.listing.Stores[name] {
			w.listing = &catalog.Listing{Version: w.listing.Version + 1, Stores: maps.Clone(w.listing.Stores)}
			if w.listing.Stores[name] = e; e == nil {
				delete(w.listing.Stores, name)
			}
		}
		return err
	}
	err := w.do(once)
	if err == nil && w.twice {
		err = w.do(once)
	}
	if err != nil {
		return nil, err
	}
	return w.listing, nil
}

func (w *world) AwaitHosts(_ context.Context, version int64) error {
	return w.do(func() error { w.awaited = max(w.awaited, version); return nil })
}

func (w *world) Apply(_ context.Context, l *catalog.Listing) error {
	return w.do(func() error {
		if l.Version > w.applied.Version {
			w.applied = l
		}
		return nil
	})
}

func (w *world) write(location, content string) error {
	if during := w.during; during != nil {
		w.during = nil
		during()
	}
	if err := w.do(func() error { w.data[location] = "half"; return nil }); err != nil {
		return err
	}
	return w.do(func() error { w.data[location] = content; return nil })
}

func (w *world) Make(_ context.Context, s *catalog.Entry) error { return w.write(s.Location, "empty") }

func (w *world) Drop(_ context.Context, location string) error {
	for _, e := range w.applied.Stores {
		if e.Location == location {
			w.t.Fatalf("%s is dropped while the host uses it", location)
		}
	}
	return w.do(func() error { delete(w.data, location); return nil })
}

func (w *world) Close() error   { return nil }
func (w *world) Resumed(string) {}
func (w *world) Epoch() string  { return "" }

func (w *world) Listing() *catalog.Listing { return w.applied }

func (w *world) Raise(_ context.Context, s *catalog.Entry) (revision int64, _ error) {
	if s.Lost > 0 {
		revision = s.Lost + 1000
	}
	return revision, w.do(func() error { return nil })
}

func (w *world) Trust() catalog.Trust                         { return w.trust }
func (w *world) Stats() map[string]Stats                      { return w.stats }
func (w *world) Describe(*catalog.Entry) (_, backup []string) { return nil, nil }

// run calls the service for the store red.
func (w *world) run(command string) (err error) {
	ctx, red := w.t.Context(), &adminpb.StoreRequest{Name: "red"}
	switch command {
	case "create", "create-other":
		_, err = w.Create(ctx, &adminpb.StoreCreateRequest{Name: "red", Settings: &adminpb.StoreSettings{ClientNames: []string{command}}})
	case "suspend":
		_, err = w.Suspend(ctx, red)
	case "resume":
		_, err = w.Resume(ctx, red)
	case "delete", "purge":
		_, err = w.Delete(ctx, &adminpb.StoreDeleteRequest{Name: "red", Purge: command == "purge"})
	case "replace":
		err = w.Replace(ctx, "red", func(_ context.Context, next *catalog.Entry) error {
			if w.applied.Stores["red"].State != catalog.Suspended || w.awaited < w.applied.Version {
				w.t.Error("fill is called while a host may serve the store")
			}
			return w.write(next.Location, "new")
		})
	case "hours", "day":
		time.Sleep(map[string]time.Duration{"hours": catalog.KeepDeleted - time.Second, "day": catalog.KeepDeleted}[command])
		err = w.Sweep(ctx)
	}
	return err
}

func (w *world) must(commands string) {
	w.t.Helper()
	for command := range strings.FieldsSeq(commands) {
		if err := w.run(command); err != nil {
			w.t.Fatalf("%s of %q, faults %d to %d: %v", command, commands, w.failFrom, w.failTo, err)
		}
	}
}

// state returns the state and the data of red, and the number of locations that have data.
func (w *world) state() string {
	e := w.listing.Stores["red"]
	if e == nil {
		return fmt.Sprint("none ", len(w.data))
	}
	return strings.Join(strings.Fields(fmt.Sprint(e.State, " ", w.data[e.Location], " ", len(w.data))), " ")
}

func TestLife(t *testing.T) {
	for _, c := range []struct {
		before, command, during string
		code                    codes.Code
		want                    string
	}{
		{"", "create", "", codes.OK, "active empty 1"},
		{"create suspend", "create", "", codes.OK, "suspended empty 1"},
		{"create", "create-other", "", codes.AlreadyExists, "active empty 1"},
		{"create delete", "create", "", codes.FailedPrecondition, "deleted empty 1"},
		{"create delete", "suspend", "", codes.FailedPrecondition, "deleted empty 1"},
		{"create delete", "replace", "", codes.FailedPrecondition, "deleted empty 1"},
		{"create delete hours", "resume", "", codes.OK, "active empty 1"},
		{"create delete resume", "day", "", codes.OK, "active empty 1"},
		{"create delete hours delete hours", "resume", "", codes.NotFound, "none 0"},
		{"create replace", "purge", "", codes.OK, "none 0"},
		{"create purge", "create-other", "", codes.OK, "active empty 1"},
		{"create", "replace", "", codes.OK, "active new 2"},
		{"create suspend", "replace", "", codes.OK, "suspended new 2"},
		{"create replace", "hours", "", codes.OK, "active new 2"},
		{"create replace", "day", "", codes.OK, "active new 1"},
		// Another host acts while the data are made.
		{"", "create", "create", codes.OK, "active empty 1"},
		{"", "create", "delete", codes.Aborted, "none 0"},
		{"", "create", "purge create-other", codes.Aborted, "active empty 1"},
		{"create", "replace", "suspend", codes.OK, "suspended new 2"},
		{"create", "replace", "resume", codes.Aborted, "active empty 1"},
		{"create", "replace", "delete", codes.Aborted, "deleted empty 1"},
		{"create", "replace", "purge", codes.Aborted, "none 0"},
		{"create", "replace", "replace", codes.Aborted, "active new 2"},
	} {
		for _, twice := range []bool{false, true} {
			simtime.Test(t, func(t *testing.T) {
				w := newWorld(t)
				w.twice = twice
				w.must(c.before)
				w.during = func() { w.must(c.during) }
				err := w.run(c.command)
				if status.Code(err) != c.code || w.state() != c.want {
					t.Errorf("%+v, twice %v: got %q, %v", c, twice, w.state(), err)
				}
				if e := w.listing.Stores["red"]; err == nil && e != nil && (w.applied.Stores["red"].State != e.State || w.awaited < w.applied.Version) {
					t.Errorf("%+v returned before all hosts had the change", c)
				}
			})
		}
	}
}

// TestFaults fails each step of each change: once, and for good as in a crash.
func TestFaults(t *testing.T) {
	for _, c := range []struct{ before, command, done, undone string }{
		{"", "create", "active empty 1", "none 0"},
		{"create replace", "purge", "none 0", "active new 1"},
		{"create delete", "day", "none 0", "none 0"},
		{"create", "replace", "active new 1", "active empty 1"},
	} {
		for step, reached := 1, true; reached; step++ {
			for _, lasts := range []int{0, 1000} {
				for _, repeat := range []bool{false, true} {
					simtime.Test(t, func(t *testing.T) {
						w := newWorld(t)
						w.must(c.before)
						w.steps, w.failFrom, w.failTo = 0, step, step+lasts
						err := w.run(c.command)
						reached, w.failTo = w.steps >= step, 0
						if repeat {
							if err = w.run(c.command); status.Code(err) == codes.NotFound {
								err = nil
							} else if err != nil {
								t.Fatalf("%+v at step %d cannot be repeated: %v", c, step, err)
							}
						} else if lasts > 0 && c.command == "replace" {
							w.must("resume")
						}
						w.must("day")
						if got := w.state(); got != c.done && (err == nil || got != c.undone) {
							t.Errorf("%+v at step %d for %d steps: %q after %v", c, step, lasts, got, err)
						}
					})
				}
			}
		}
	}
}

func TestSettings(t *testing.T) {
	w := newWorld(t)
	ca := testcert.Root("blue")
	server := ca.Server("blue.example")
	ctx := peer.NewContext(t.Context(), &peer.Peer{AuthInfo: credentials.TLSInfo{State: tls.ConnectionState{PeerCertificates: testcert.List(ca.Client("ann"))}}})
	create := func(name string, s *adminpb.StoreSettings) error {
		_, err := w.Create(ctx, &adminpb.StoreCreateRequest{Name: name, Settings: s})
		return err
	}
	set := func(s *adminpb.StoreSettings, fields ...string) error {
		_, err := w.Set(ctx, &adminpb.StoreSetRequest{Name: "blue", Settings: s, Fields: fields})
		return err
	}
	for i, c := range []struct {
		err  error
		want string
	}{
		{create("blue", &adminpb.StoreSettings{ClientCa: ca.PEM(), ClientNames: []string{"a", "b"}}), "<nil>"},
		{create("blue", &adminpb.StoreSettings{ClientCa: ca.PEM(), ClientNames: []string{"b", "a"}}), "<nil>"},
		{create("blue", &adminpb.StoreSettings{ClientCa: ca.PEM(), ClientNames: []string{"a", "b"}, Quota: 5}), "--quota from 0 to 5"},
		{create("green", &adminpb.StoreSettings{ClientCa: ca.PEM(), ClientNames: []string{"a"}}), "already admits"},
		{create("green", &adminpb.StoreSettings{ClientCa: testcert.Root("old", testcert.Expired).PEM()}), "expired"},
		{create("green", nil), "no clients"},
		{set(nil, "client-ca", "client-name"), "no clients"},
		{set(nil, "colour"), "does not know"},
		{set(&adminpb.StoreSettings{ServerNames: []string{"blue.example"}, ServerCert: server.PEM(), ServerKey: server.KeyPEM()}, allFields[2:]...), "<nil>"},
	} {
		if !strings.Contains(fmt.Sprint(c.err), c.want) {
			t.Errorf("call %d: got %v, want %q", i, c.err, c.want)
		}
	}
	info, err := w.Show(ctx, &adminpb.StoreRequest{Name: "blue"})
	if err != nil || len(info.ClientNames) != 2 || info.ServerCertificate.GetSubject() != "CN=blue.example" {
		t.Errorf("Show returned %v, %v", info, err)
	}
	if strings.Contains(info.String()+w.logged.String(), server.KeyPEM()[30:80]) {
		t.Error("the server's key is shown")
	}
	if strings.Count(w.logged.String(), `administrator="CN=ann"`) != 2 {
		t.Errorf("want two changes in the log: %s", &w.logged)
	}
}

func TestMetrics(t *testing.T) {
	w := newWorld(t)
	w.must("create suspend")
	w.stats = map[string]Stats{"red": {Loaded: true, Bytes: 7, Writes: 3}, "blue": {LastError: "damaged"}}
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(w.Collector())
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, f := range families {
		for _, m := range f.Metric {
			fmt.Fprint(&text, "\n", f.GetName())
			for _, l := range m.Label {
				fmt.Fprintf(&text, "{%s=%q}", l.GetName(), l.GetValue())
			}
			fmt.Fprintln(&text, "", m.GetGauge().GetValue()+m.GetCounter().GetValue())
		}
	}
	for _, want := range []string{`s{state="suspended"} 1`, `s{state="active"} 0`, "s_loaded 1", `_up{store="blue"} 0`, `_size_bytes{store="red"} 7`, `_writes_total{store="red"} 3`} {
		if !strings.Contains(text.String(), "\nkeelson_host_store"+want+"\n") {
			t.Errorf("%s is missing in %s", want, &text)
		}
	}
}

func (w *world) Health() Health      { return w.health }
func (*world) Check(context.Context) {}

func (*world) Prove(context.Context, time.Duration) map[string]condition.Answer { return nil }
