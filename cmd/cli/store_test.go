package cli

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// emptyHost is a host without data. It pretends to have loaded the store red.
type emptyHost struct {
	trust   catalog.Trust
	catalog catalog.Catalog
}

func (h emptyHost) Trust() catalog.Trust                               { return h.trust }
func (emptyHost) Resumed(string)                                       {}
func (emptyHost) Apply(context.Context, *catalog.Listing) error        { return nil }
func (emptyHost) Make(context.Context, *catalog.Entry) error           { return nil }
func (emptyHost) Drop(context.Context, string) error                   { return nil }
func (emptyHost) Health() admin.Health                                 { return admin.Health{} }
func (emptyHost) Check(context.Context)                                {}
func (emptyHost) Raise(context.Context, *catalog.Entry) (int64, error) { return 0, nil }
func (emptyHost) Describe(*catalog.Entry) (data, backup []string) {
	return []string{"--data-dir=/a;b"}, []string{"--from=/backups"}
}

func (h emptyHost) Listing() *catalog.Listing {
	all, _ := h.catalog.Read(context.Background(), 0)
	return all
}

func (emptyHost) Stats() map[string]admin.Stats {
	return map[string]admin.Stats{"red": {Loaded: true, Connections: 3, Bytes: 2000, Quota: 4000, LastError: "key \xff\x1b"}}
}

// serveStores serves the admin service on admin.sock in the returned directory, and with TLS on tls.sock.
func serveStores(t *testing.T) (dir string) {
	dir = nodetest.Must[string](t)(os.MkdirTemp("", "s"))
	t.Cleanup(func() { os.RemoveAll(dir) })
	c := nodetest.Must[catalog.Catalog](t)(catalog.OpenDir(dir))
	t.Cleanup(func() { c.Close() })
	ca := testcert.Root("host")
	service := admin.New(admin.Options{Catalog: c, Host: emptyHost{catalog.Trust{Host: testcert.List(ca)}, c}, Logger: slog.New(slog.DiscardHandler)})
	own := ca.Server("localhost")
	for name, g := range map[string]*grpc.Server{
		"admin.sock": grpc.NewServer(),
		"tls.sock":   grpc.NewServer(grpc.Creds(credentials.NewServerTLSFromCert(&tls.Certificate{Certificate: [][]byte{own.Raw}, PrivateKey: own.Key}))),
	} {
		adminpb.RegisterStoresServer(g, service)
		go g.Serve(nodetest.Must[net.Listener](t)(net.Listen("unix", filepath.Join(dir, name))))
		t.Cleanup(g.Stop)
	}
	return dir
}

func TestStoreCommands(t *testing.T) {
	dir := serveStores(t)
	blue := testcert.Root("blue")
	server := blue.Server("blue.example")
	file := func(text string) string { return tempFile(t, []byte(text)) }
	pair := file(server.PEM() + server.KeyPEM())
	words := strings.NewReplacer("$CA", file(blue.PEM()), "$WINDOWS", file("\ufeff"+strings.ReplaceAll(blue.PEM()+blue.KeyPEM(), "\n", "\r\n")),
		"$CUT", file(blue.PEM()+server.PEM()[:90]), "$PAIR", pair, "$DIR", dir,
		"$TLS", "--endpoints=unixs://"+dir+"/tls.sock --insecure-skip-tls-verify --cert="+pair+" --key="+pair)
	for _, c := range []struct {
		args string
		code int
		says string
	}{
		{"store list", 0, "no stores"},
		{"store list --json", 0, `{"stores":[]}`},
		{"store create red", 2, "--client-name, --client-ca or both"},
		{"store create red --client-ca $CA --client-name=", 2, "it is empty"},
		{"store create red --client-name CN=red", 2, "without CN="},
		{"store create red --client-name /cn=red", 2, "without CN="},
		{"store create Red --client-name red", 1, "lower-case"},
		{"store create red --client-name red --client-name a,b --quota 400MB", 0, "client names: \"a,b\", red\nauthority:    the host's --trusted-ca-file\nquota:        400MB\n"},
		{"store create red --client-name a,b --client-name red --quota 400MB --json", 0, `{"changed":false,"store":{"name":"red"`},
		{"store create red --client-name red", 1, `--client-name from ["a,b" "red"] to ["red"]`},
		{"store create blue --client-ca $CUT", 1, "cut off"},
		{"store create blue --client-ca $CA --client-ca $CA", 2, "twice"},
		{"store create blue --client-ca $CA", 0, "created the store blue\nclient names: (any)\nauthority:    CN=blue, valid until"},
		{"store create blue --client-ca $WINDOWS", 0, "exists with these settings, and is active"},
		{"store set blue --quota 400", 2, "at least 1MB"},
		{"store delete blue --forget", 1, "nothing to forget"},
		{"store set blue", 2, "give a setting"},
		{"store set blue --quota 1GB --unset quota", 2, "both given and removed"},
		{"store set blue --server-name blue.example", 1, "all three"},
		{"store set blue --server-name Blue.example. --server-cert-file $PAIR --server-key-file $PAIR", 0, "server names: blue.example\n"},
		{"store show blue --json", 0, `"server_certificate":{"subject":"CN=blue.example"`},
		{"store set blue --unset server-name --json", 0, `"server_names":[],"data_flags"`},
		{"store set red --client-name red", 0, "client names: red\nauthority:    the host's --trusted-ca-file\nquota:        400MB\n"},
		{"store show red", 0, "data:         '--data-dir=/a;b'"},
		{"store show red", 0, "2.0 kB of 4.0 kB\nlast error:   \"key \ufffd\\x1b\"\n"},
		{"store show bleu", 1, `Did you mean "blue"?`},
		{"store suspend blue", 0, "suspended the store blue"},
		{"store list", 0, "blue  suspended  -       -       host's  -            own        (any)\nred   active     loaded  2.0 kB  400MB   3"},
		{"store delete blue", 0, "brings it back until 2"},
		{"store resume blue $TLS", 0, "resumed the store blue"},
		{"store delete blue --purge", 0, "Its backups stay: --from=/backups"},
		{"store resume blue", 1, "there is no store"},
		{"store list --admin-socket $DIR/none --dial-timeout 1ms", 1, "no host responds"},
		{"store list --data-dir $DIR/none --dial-timeout 1ms", 1, "none/admin.sock"},
		{"store list --data-dir $DIR --endpoints x", 2, "over the network"},
		{"store list --endpoints unix://$DIR/none", 2, "only from administrators"},
		{"store list --user root:x", 2, "no users"},
		{"store lst", 2, "Did you mean 'keelson store list'?"},
		{"top --admin-socket $DIR/admin.sock /registry", 2, "for one store"},
		{"top --json $TLS", 0, `"total":1,"stores":[{"name":"red","bytes":2000`},
	} {
		got := run(t, []string{"ETCD_DATA_DIR=" + dir, "ETCDCTL_ENDPOINTS=unix://" + dir + "/none"}, strings.Fields(words.Replace(c.args))...)
		if got.code != c.code || !strings.Contains(got.stdout+got.stderr, c.says) || strings.Contains(got.stdout, server.KeyPEM()[30:80]) {
			t.Errorf("%s: got %+v, want code %d and %q", c.args, got, c.code, c.says)
		}
	}
}

// The host may still be starting. Without any flag it has the default data directory.
func TestStoreWaitsForSocket(t *testing.T) {
	t.Chdir(t.TempDir())
	simtime.Test(t, func(t *testing.T) {
		begun := time.Now()
		if got := run(t, nil, "store", "list"); !strings.Contains(got.stderr, " default.etcd/admin.sock") || time.Since(begun) != 5*time.Second {
			t.Errorf("got %+v after %v", got, time.Since(begun))
		}
	})
}

func (emptyHost) Prove(context.Context, time.Duration) map[string]condition.Answer { return nil }
