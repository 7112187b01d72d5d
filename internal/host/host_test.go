package host

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// fixture is a running host on a directory.
type fixture struct {
	*Host
	t                *testing.T
	dir              string
	clientCA, admins *testcert.Cert
	stores           adminpb.StoresClient
	stop             func()
	// bomb is a part of a message. The store red panics when it logs that.
	bomb atomic.Pointer[string]
	// prepare changes the next host before it runs. Optional.
	prepare func(*Host)
}

func newFixture(t *testing.T, flags ...string) *fixture {
	dir, err := os.MkdirTemp("", "host") // the path of a socket must be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	f := &fixture{t: t, dir: dir, clientCA: testcert.Root("clients"), admins: testcert.Root("admins")}
	server := f.clientCA.Server("localhost")
	f.write("server.crt", server.PEM())
	f.write("server.key", server.KeyPEM())
	f.write("ca.crt", f.clientCA.PEM())
	f.write("admins.crt", f.admins.PEM())
	f.start(flags...)
	return f
}

func (f *fixture) write(name, text string) {
	path := filepath.Join(f.dir, name)
	if err := errors.Join(os.WriteFile(path+".new", []byte(text), 0o600), os.Rename(path+".new", path)); err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) open(flags ...string) (*Host, error) {
	opts, _, err := config.Load(config.Input{Host: true, Args: append([]string{
		"--data-dir=" + f.dir + "/data", "--listen-client-urls=https://127.0.0.1:0", "--cert-file=" + f.dir + "/server.crt",
		"--key-file=" + f.dir + "/server.key", "--trusted-ca-file=" + f.dir + "/ca.crt", "--admin-ca-file=" + f.dir + "/admins.crt",
	}, flags...)})
	if err != nil {
		return nil, err
	}
	return Open(f.t.Context(), opts, server.Environment{Logger: slog.New(mined{f: f})})
}

func (f *fixture) start(flags ...string) {
	h := nt.Must[*Host](f.t)(f.open(flags...))
	if f.prepare != nil {
		f.prepare(h)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := errors.Join(h.Run(ctx), h.Close()); err != nil {
			f.t.Errorf("the host has ended: %v", err)
		}
	}()
	f.Host, f.stop = h, func() { cancel(); <-done }
	f.t.Cleanup(f.stop)
	f.stores = adminpb.NewStoresClient(f.dial("unix://"+h.settings.adminSocket, insecure.NewCredentials()))
}

func (f *fixture) dial(target string, creds credentials.TransportCredentials) *grpc.ClientConn {
	conn := nt.Must[*grpc.ClientConn](f.t)(grpc.NewClient(target, grpc.WithTransportCredentials(creds)))
	f.t.Cleanup(func() { conn.Close() })
	return conn
}

// as returns a new connection with a client's certificate.
func (f *fixture) as(cert *testcert.Cert) *grpc.ClientConn {
	return f.dial(f.clients[0].Addr().String(), credentials.NewTLS(f.tlsConfig(cert)))
}

func (f *fixture) tlsConfig(cert *testcert.Cert) *tls.Config {
	return &tls.Config{RootCAs: f.clientCA.Pool(), ServerName: "localhost", Certificates: []tls.Certificate{cert.TLS()}}
}

func (f *fixture) must(r *adminpb.StoreChangeResponse, err error) *adminpb.StoreInfo {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
	return r.Store
}

// create makes a store whose value of "owner" is its name, and returns its client's certificate.
func (f *fixture) create(name string) *testcert.Cert {
	f.t.Helper()
	f.must(f.stores.Create(nt.Patient(f.t), &adminpb.StoreCreateRequest{Name: name, Settings: &adminpb.StoreSettings{ClientNames: []string{name}}}))
	cert := f.clientCA.Client(name)
	conn := f.as(cert)
	defer conn.Close()
	nt.Must[*pb.PutResponse](f.t)(pb.NewKVClient(conn).Put(nt.Patient(f.t), &pb.PutRequest{Key: []byte("owner"), Value: []byte(name)}))
	return cert
}

// owner reads that key on a new connection. It returns "" if there is no answer.
func (f *fixture) owner(cert *testcert.Cert) string {
	conn := f.as(cert)
	defer conn.Close()
	r, err := pb.NewKVClient(conn).Range(nt.Patient(f.t), &pb.RangeRequest{Key: []byte("owner")})
	switch {
	case err != nil:
		return ""
	case len(r.Kvs) == 0:
		return "an empty store"
	}
	return string(r.Kvs[0].Value)
}

// watch opens a watch. The result waits until its stream has ended.
func (f *fixture) watch(cert *testcert.Cert) (awaitEnd func()) {
	f.t.Helper()
	stream := nt.Must[pb.Watch_WatchClient](f.t)(pb.NewWatchClient(f.as(cert)).Watch(nt.Patient(f.t)))
	if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("none")}}}); err != nil {
		f.t.Fatal(err)
	}
	nt.Must[*pb.WatchResponse](f.t)(stream.Recv())
	return func() {
		f.t.Helper()
		if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
			f.t.Errorf("got %v, want the end of the connection", err)
		}
	}
}

func (f *fixture) wantOwner(cert *testcert.Cert, want string) {
	f.t.Helper()
	if got := f.owner(cert); got != want {
		f.t.Errorf("%s of %s reaches %q, want %q", cert.Subject, cert.Issuer, got, want)
	}
}

func TestCertificateChoosesStore(t *testing.T) {
	f := newFixture(t)
	red, green, blueCA := f.create("red"), f.create("green"), testcert.Root("clients")
	f.must(f.stores.Create(t.Context(), &adminpb.StoreCreateRequest{Name: "blue", Settings: &adminpb.StoreSettings{ClientCa: blueCA.PEM()}}))
	for range 2 {
		f.wantOwner(red, "red")
		f.wantOwner(green, "green")
		f.wantOwner(blueCA.Client("red"), "an empty store")
		f.wantOwner(f.clientCA.Client("blue"), "")
		f.wantOwner(testcert.Root("clients").Client("red"), "")
		f.wantOwner(f.admins.Client("red"), "")
		f.stop()
		f.start()
	}
	if _, err := adminpb.NewStoresClient(f.as(red)).List(t.Context(), new(adminpb.StoreListRequest)); err == nil {
		t.Error("a customer can list the stores")
	}
	if r, err := adminpb.NewStoresClient(f.as(f.admins.Client("x"))).List(t.Context(), new(adminpb.StoreListRequest)); len(r.GetStores()) != 3 {
		t.Errorf("an administrator gets %v, %v, want three stores", r, err)
	}
	if info, err := os.Stat(f.settings.adminSocket); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the admin socket: %v, %v, want the mode 0600", info, err)
	}
}

func TestChangesEndConnections(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	red, green := f.create("red"), f.create("green")
	name := &adminpb.StoreRequest{Name: "red"}
	set := func(field string, s *adminpb.StoreSettings) {
		f.must(f.stores.Set(ctx, &adminpb.StoreSetRequest{Name: "red", Settings: s, Fields: []string{field}}))
	}
	resume := func() { f.must(f.stores.Resume(ctx, name)) }
	for _, change := range []struct{ do, undo func() }{
		{func() { f.must(f.stores.Suspend(ctx, name)) }, resume},
		{func() { f.must(f.stores.Delete(ctx, &adminpb.StoreDeleteRequest{Name: "red"})) }, resume},
		{
			func() { set("client-name", &adminpb.StoreSettings{ClientNames: []string{"other"}}) },
			func() { set("client-name", &adminpb.StoreSettings{ClientNames: []string{"red"}}) },
		},
	} {
		awaitEnd := f.watch(red)
		change.do()
		awaitEnd()
		f.wantOwner(red, "")
		f.wantOwner(green, "green")
		change.undo()
		f.wantOwner(red, "red")
	}
	set("quota", &adminpb.StoreSettings{Quota: 123 << 20})
	if s, err := pb.NewMaintenanceClient(f.as(red)).Status(ctx, new(pb.StatusRequest)); s.GetDbSizeQuota() != 123<<20 {
		t.Errorf("got %v, %v, want the new quota", s, err)
	}
	awaitEnd := f.watch(red)
	f.write("ca.crt", testcert.Root("next").PEM())
	awaitEnd()
}

func TestUnloadsIdleStore(t *testing.T) {
	f := newFixture(t, "--idle-time=10ms")
	red, green := f.create("red"), f.create("green")
	f.watch(green)
	for range 3 {
		await.Until(t, "the unloading", func() bool { _, loaded := f.Stats()["red"]; return !loaded })
		f.wantOwner(red, "red")
	}
	if s := f.Stats()["green"]; !s.Loaded || s.Keys != 1 || s.Bytes == 0 {
		t.Errorf("the store with a connection: %+v", s)
	}
}

func TestLostDataEndOneStore(t *testing.T) {
	f := newFixture(t)
	red, green := f.create("red"), f.create("green")
	dir := filepath.Join(f.settings.storesDir, f.must(f.stores.Suspend(t.Context(), &adminpb.StoreRequest{Name: "red"})).Location)
	if err := os.Rename(dir, dir+".away"); err != nil {
		t.Fatal(err)
	}
	f.must(f.stores.Resume(t.Context(), &adminpb.StoreRequest{Name: "red"}))
	f.wantOwner(red, "")
	f.wantOwner(green, "green")
	if s := f.Stats()["red"]; s.Loaded || !strings.Contains(s.LastError, "data is missing") {
		t.Errorf("got %+v, want the reason", s)
	}
	if err := os.Rename(dir+".away", dir); err != nil {
		t.Fatal(err)
	}
	await.Until(t, "the next load", func() bool { return f.owner(red) == "red" })
}

func TestDamagedEntryEndsOneStore(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	red, green := f.create("red"), f.create("green")
	data := filepath.Join(f.settings.storesDir, f.rules.Load().listing.Stores["red"].Location)
	f.stop()
	f.write("data/catalog/red.store", "\x00\x00\x00")
	read := func(name string) string {
		return string(nt.Must[[]byte](t)(os.ReadFile(f.dir + "/data/catalog/" + name + ".store")))
	}
	sound := read("green")
	f.write("data/catalog/green.store", strings.Replace(sound, "green", "greed", 1))
	f.start()
	f.wantOwner(red, "")
	f.wantOwner(green, "green")
	name := &adminpb.StoreRequest{Name: "red"}
	if info, err := f.stores.Show(ctx, name); info.GetState() != "damaged" {
		t.Errorf("got %v, %v, want a damaged store", info, err)
	}
	_, created := f.stores.Create(ctx, &adminpb.StoreCreateRequest{Name: "red", Settings: &adminpb.StoreSettings{ClientNames: []string{"red"}}})
	_, resumed := f.stores.Resume(ctx, name)
	_, deleted := f.stores.Delete(ctx, &adminpb.StoreDeleteRequest{Name: "red"})
	_, purged := f.stores.Delete(ctx, &adminpb.StoreDeleteRequest{Name: "red", Purge: true})
	for _, err := range []error{created, resumed, deleted, purged} {
		if !strings.Contains(status.Convert(err).Message(), "is damaged") {
			t.Errorf("got %v, want a refusal", err)
		}
	}
	await.Until(t, "the entry with a damaged copy to be written again", func() bool { return read("green") == sound })
	f.must(f.stores.Delete(ctx, &adminpb.StoreDeleteRequest{Name: "red", Forget: true}))
	f.wantOwner(f.create("red"), "red")
	if _, err := os.Stat(data); err != nil {
		t.Errorf("the data of the forgotten entry: %v", err)
	}
}

func TestRestoreAfterLostMachine(t *testing.T) {
	place := "--backup-to=" + t.TempDir()
	lost := newFixture(t, "--backup-continuous=10ms", place)
	lost.create("red")
	folder := lost.rules.Load().listing.Stores["red"].ID
	lost.stop()

	f, ctx := newFixture(t, "--backup-continuous=10ms", place), nt.Patient(t)
	red := f.clientCA.Client("red")
	id := f.must(f.stores.Create(ctx, &adminpb.StoreCreateRequest{Name: "red", Suspended: true, Settings: &adminpb.StoreSettings{ClientNames: []string{"red"}}})).Id
	f.wantOwner(red, "")
	restored := nt.Must[*adminpb.StoreDataResponse](t)(dataService{Host: f.Host}.Restore(ctx, &adminpb.StoreRestoreRequest{Name: "red", Folder: folder}))
	f.wantOwner(red, "")
	f.must(f.stores.Resume(ctx, &adminpb.StoreRequest{Name: "red"}))
	awaitBackup := func() {
		await.Until(t, "the backup of the new data, without a client", func() bool {
			own := nt.Must[*archive.Catalog](t)(f.list(ctx, id))
			return len(own.Stores) == 1 && own.Stores[0].Timelines[0].Head() != nil && own.Stores[0].Revision() == restored.Revision
		})
	}
	awaitBackup()
	restored = nt.Must[*adminpb.StoreDataResponse](t)(dataService{Host: f.Host}.Restore(ctx, &adminpb.StoreRestoreRequest{Name: "red"}))
	awaitBackup()
	f.wantOwner(red, "red")
}

func TestFailingBackupShows(t *testing.T) {
	f := newFixture(t, "--backup-continuous=10ms", "--backup-to="+t.TempDir()+"/no/parent")
	f.watch(f.create("red"))
	await.Until(t, "the failure to show", func() bool {
		info, _ := f.stores.Show(t.Context(), &adminpb.StoreRequest{Name: "red"})
		return strings.Contains(info.GetUse().GetLastError(), "backup fails")
	})
}

func TestMetricsAdmitAdministrators(t *testing.T) {
	f := newFixture(t, "--listen-metrics-urls=https://127.0.0.1:0")
	named := f.admins.Client("admin", testcert.Hosts("127.0.0.2"))
	for cert, admitted := range map[*testcert.Cert]bool{named: true, f.create("red"): false} {
		client := &http.Client{Transport: &http.Transport{TLSClientConfig: f.tlsConfig(cert), DisableKeepAlives: true}}
		resp, err := client.Get("https://" + f.metrics[0].Addr().String() + "/metrics")
		if err == nil {
			resp.Body.Close()
		}
		if (err == nil) != admitted {
			t.Errorf("%s: got the error %v", cert.Subject, err)
		}
	}
}

func TestRefusedOptions(t *testing.T) {
	f := newFixture(t)
	for flag, want := range map[string]string{
		"--name=second": "another host uses",
		"--listen-client-urls=http://127.0.0.1:0": "must use https",
		"--admin-ca-file=" + f.dir + "/ca.crt":    "a CA of their own",
		"--wal-dir=" + f.dir:                      "--wal-dir is not possible",
		"--peers=default=http://127.0.0.1:1":      "--peers is not possible",
		"--datastore-name=x":                      "without --datastore",
		"--enable-pprof":                          "needs --listen-metrics-urls",
		"--peer-auto-tls":                         "hosts have no members",
		"--datastore=memory:":                     "would be lost",
		"--datastore-connections=20":              "without --datastore",
	} {
		if _, err := f.open(flag); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", flag, err, want)
		}
	}
}

func TestShownDatastore(t *testing.T) {
	for given, want := range map[string]string{
		"postgres://u:secret@h:1/db?sslmode=verify-full&password=secret&sslpassword=secret": "postgres://u@h:1/db?sslmode=verify-full",
		"host=h password=secret": "(not shown)",
	} {
		o := config.Default()
		if o.Datastore = given; shownDatastore(&o) != want {
			t.Errorf("got %s, want %s", shownDatastore(&o), want)
		}
	}
}
