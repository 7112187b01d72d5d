//go:build released

package crash

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/hosted"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// site is a host on a directory, whose program can be replaced.
type site struct {
	*hosted.Site
	t *testing.T
	// link is a symbolic link to the program.
	link string
	// certs has a client of each store, and contents has what that store must hold.
	certs    map[string]*testcert.Cert
	contents map[string][]string
}

const (
	redQuota = 123_000_000
	blueName = "blue.example"
)

// TestVersionsHost lets the released version fill the directory of a host. This version must serve the same stores to the same
// clients, and go on with the catalog and the backups.
func TestVersionsHost(t *testing.T) {
	t.Parallel()
	if !releasedHas(t, "host") {
		return
	}
	newer := launch.Binary(t, *serverName)
	s := &site{t: t, link: filepath.Join(t.TempDir(), "keelson"), contents: map[string][]string{}}
	s.use(*released)
	s.Site = hosted.Run(t, hosted.Options{Binary: s.link, Flags: []string{"--backup-continuous=10ms", "--backup-dir=" + t.TempDir()}})
	blueCA, greenCA := s.fill()
	revision := s.edit("red", "backed-up")
	backedUp := s.contents["red"]
	s.restart(s.Hosts[0].Stop, *released)
	s.edit("red", "killed")
	entries := s.entries()

	s.restart(s.Hosts[0].Kill, newer)
	wantLines(t, "the catalog", s.entries(), entries)
	wantLines(t, "the settings", s.settings(), []string{
		"blue active quota=0 clients=[] authorities=[CN=blue-ca] servers=[blue.example] retired=0",
		"deleted deleted quota=0 clients=[deleted] authorities=[] servers=[] retired=0",
		"green active quota=0 clients=[red] authorities=[CN=green-ca] servers=[] retired=0",
		"red active quota=123000000 clients=[red red-2] authorities=[] servers=[] retired=0",
		"restored active quota=0 clients=[restored] authorities=[] servers=[] retired=1",
		"suspended suspended quota=0 clients=[suspended] authorities=[] servers=[] retired=0",
	})
	s.wantRefused(s.certs["suspended"], s.certs["deleted"], s.CA.Client("purged"), s.CA.Client("former"), s.CA.Client("blue"),
		greenCA.Client("green"), s.AdminCA.Client("admin"), testcert.Root("clients").Client("red"))
	s.command("resume", "suspended")
	s.command("resume", "deleted")
	s.wantContents()
	s.wantContent("red", s.CA.Client("red-2"))
	s.wantContent("blue", blueCA.Client("suspended"))
	ctx, red := s.connect(s.certs["red"], "localhost")
	if got, err := red.Status(ctx, red.Endpoints()[0]); err != nil || got.DbSizeQuota != redQuota {
		t.Errorf("the status of red is %v, %v, want the quota %d", got, err, redQuota)
	}
	ctx, blue := s.connect(s.certs["blue"], blueName) // only the store's own certificate has that name
	wantLines(t, "blue under its own server name", content(ctx, t, blue), s.contents["blue"])

	// This version changes the catalog and the stores, and restores a moment that the released version has uploaded.
	s.command("restore", "red", fmt.Sprint("--to=", revision))
	s.contents["red"] = backedUp
	s.wantContent("red", s.certs["red"])
	s.command("set", "red", "--client-name=red")
	s.command("create", "purged", "--client-name=purged")
	s.certs["purged"] = s.CA.Client("purged")
	s.wantContent("purged", s.certs["purged"])
	for name := range s.certs {
		s.edit(name, name+"-new")
	}
	entries = s.entries()
	s.restart(s.Hosts[0].Kill, newer)
	wantLines(t, "the changed catalog", s.entries(), entries)
	s.wantContents()
	s.wantRefused(s.CA.Client("red-2"))
}

// fill makes stores with every kind of setting and state, and returns the authorities that two of them have.
func (s *site) fill() (blueCA, greenCA *testcert.Cert) {
	blueCA, greenCA = testcert.Root("blue-ca"), testcert.Root("green-ca")
	assert.OK(s.t, errors.Join(s.Save("blue-ca", blueCA), s.Save("green-ca", greenCA), s.Save("blue", s.CA.Server(blueName))))
	s.command("create", "red", "--client-name=former")
	s.command("set", "red", "--client-name=red", "--client-name=red-2", fmt.Sprint("--quota=", redQuota))
	s.command("create", "blue", "--client-ca="+s.File("blue-ca.crt"),
		"--server-name="+blueName, "--server-cert-file="+s.File("blue.crt"), "--server-key-file="+s.File("blue.key"))
	s.command("create", "green", "--client-ca="+s.File("green-ca.crt"), "--client-name=red")
	// Three clients have one name, so only the authority tells them apart.
	s.certs = map[string]*testcert.Cert{"red": s.CA.Client("red"), "blue": blueCA.Client("red"), "green": greenCA.Client("red")}
	for _, name := range []string{"suspended", "deleted", "purged", "restored"} {
		s.command("create", name, "--client-name="+name)
		s.certs[name] = s.CA.Client(name)
	}
	for name := range s.certs {
		s.edit(name, name)
	}
	s.command("suspend", "suspended")
	s.command("delete", "deleted")
	s.command("delete", "purged", "--purge")
	delete(s.certs, "purged")
	delete(s.contents, "purged")
	s.command("suspend", "restored") // uploads the rest of its backup
	s.command("restore", "restored")
	s.command("resume", "restored")
	return blueCA, greenCA
}

// use chooses the program for the next start, and for the commands.
func (s *site) use(program string) {
	s.t.Helper()
	program, err := filepath.Abs(program)
	assert.OK(s.t, errors.Join(err, os.RemoveAll(s.link), os.Symlink(program, s.link)))
}

func (s *site) restart(end func() error, program string) {
	s.t.Helper()
	assert.OK(s.t, end())
	s.use(program)
	assert.OK(s.t, s.Hosts[0].Start(s.t.Context()))
}

func (s *site) command(args ...string) {
	s.t.Helper()
	_, err := s.Command(s.t.Context(), args...)
	assert.OK(s.t, err)
}

// connect returns a client that asks for a server name, and a context that limits its requests.
func (s *site) connect(cert *testcert.Cert, serverName string) (context.Context, *clientv3.Client) {
	s.t.Helper()
	config := s.TLS(cert)
	config.ServerName = serverName
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{"https://" + s.Hosts[0].Endpoint}, TLS: config, Logger: zap.NewNop()})
	assert.OK(s.t, err)
	s.t.Cleanup(func() { client.Close() })
	return s.patient(), client
}

func (s *site) patient() context.Context {
	ctx, cancel := context.WithTimeout(s.t.Context(), await.Limit)
	s.t.Cleanup(cancel)
	return ctx
}

// edit changes a store, notes its content, and returns its revision.
func (s *site) edit(name, label string) (revision int64) {
	s.t.Helper()
	ctx, client := s.connect(s.certs[name], "localhost")
	defer client.Close()
	revision = vary(ctx, s.t, client, label)
	s.contents[name] = content(ctx, s.t, client)
	return revision
}

// wantContent checks that a client finds exactly the content of the named store.
func (s *site) wantContent(name string, cert *testcert.Cert) {
	s.t.Helper()
	ctx, client := s.connect(cert, "localhost")
	defer client.Close()
	wantLines(s.t, "the store "+name, content(ctx, s.t, client), s.contents[name])
}

func (s *site) wantContents() {
	s.t.Helper()
	for name, cert := range s.certs {
		s.wantContent(name, cert)
	}
}

// wantRefused checks that the clients reach no store.
func (s *site) wantRefused(certs ...*testcert.Cert) {
	s.t.Helper()
	for _, cert := range certs {
		conn, err := s.Dial(0, cert)
		assert.OK(s.t, err)
		resp, err := pb.NewKVClient(conn).Range(s.patient(), &pb.RangeRequest{Key: []byte("/label")})
		// An administrator is admitted, but finds only the admin service.
		if code := status.Code(err); code != codes.Unavailable && code != codes.Unimplemented {
			s.t.Errorf("%s of %s gets %v, %v, want a refusal", cert.Subject, cert.Issuer, resp, err)
		}
		assert.OK(s.t, conn.Close())
	}
}

// stores returns all that the host shows of its stores. It connects anew, so it need not wait out the backoff after a restart.
func (s *site) stores() (all []*adminpb.StoreInfo) {
	s.t.Helper()
	conn, err := s.Dial(0, s.AdminCA.Client("admin"))
	assert.OK(s.t, err)
	defer conn.Close()
	admin := adminpb.NewStoresClient(conn)
	list, err := admin.List(s.patient(), new(adminpb.StoreListRequest))
	assert.OK(s.t, err)
	for _, listed := range list.Stores {
		info, err := admin.Show(s.patient(), &adminpb.StoreRequest{Name: listed.Name})
		assert.OK(s.t, err)
		all = append(all, info)
	}
	return all
}

// settings returns a line for each store, with the facts that the test has chosen.
func (s *site) settings() (lines []string) {
	s.t.Helper()
	for _, info := range s.stores() {
		var authorities []string
		for _, a := range info.Authorities {
			authorities = append(authorities, a.Subject)
		}
		lines = append(lines, fmt.Sprintf("%s %s quota=%d clients=%v authorities=%v servers=%v retired=%d",
			info.Name, info.State, info.Quota, info.ClientNames, authorities, info.ServerNames, len(info.Retired)))
	}
	return lines
}

// entries returns the settings, and then the facts that the host has chosen or computed.
func (s *site) entries() []string {
	s.t.Helper()
	lines := s.settings()
	for _, info := range s.stores() {
		line := fmt.Sprintf("%s id=%s location=%s created=%d kept-until=%d server=%s",
			info.Name, info.Id, info.Location, info.Created, info.KeptUntil, info.ServerCertificate.GetSha256())
		for _, a := range info.Authorities {
			line += " authority=" + a.Sha256
		}
		for _, r := range info.Retired {
			line += fmt.Sprintf(" retired=%s,%d,%v", r.Location, r.KeptUntil, r.Incomplete)
		}
		lines = append(lines, line)
	}
	return lines
}
