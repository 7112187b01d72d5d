package etcdv3

import (
	"context"
	"encoding/base64"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// authFixture holds a client of an in-memory server, the server's store, and the server's log messages.
type authFixture struct {
	pb.AuthClient
	store *sqllog.Store
	logs  testlog.Log
}

func newAuthFixture(t *testing.T, cost int) *authFixture {
	t.Helper()
	f := &authFixture{}
	logger := slog.New(slog.NewTextHandler(&f.logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
	var err error
	if f.store, err = sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatabase().Open(), Logger: logger}); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 2)
	go func() { ended <- f.store.Run(ctx) }()
	server := Register(Options{Store: f.store, Logger: logger, MaxRequestBytes: 1 << 20, BcryptCost: uint(cost)})
	listener := bufconn.Listen(1 << 16)
	go func() { ended <- server.Serve(listener) }()
	conn, err := grpc.NewClient("passthrough:memory", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	f.AuthClient = pb.NewAuthClient(conn)
	t.Cleanup(func() {
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
		server.Stop()
		cancel()
		for range 2 {
			if err := <-ended; err != nil {
				t.Error(err)
			}
		}
	})
	return f
}

func (f *authFixture) stored(name string) []byte { return f.store.Index().User(name).Password }

// The store gets only a hash. Neither hash nor password appears in a response or in the debug log.
func TestPasswords(t *testing.T) {
	f := newAuthFixture(t, bcrypt.MinCost)
	const first, second, unused = "first secret", "second secret", "unused secret"
	secrets := []string{first, second, unused}
	check := func(password string) {
		t.Helper()
		hash := f.stored("u")
		if err := bcrypt.CompareHashAndPassword(hash, []byte(password)); err != nil {
			t.Errorf("the stored hash does not match password %q: %v", password, err)
		}
		if cost, err := bcrypt.Cost(hash); err != nil || cost != bcrypt.MinCost {
			t.Errorf("got bcrypt cost %d, error %v; want MinCost", cost, err)
		}
		secrets = append(secrets, string(hash), base64.StdEncoding.EncodeToString(hash))
	}
	if _, err := f.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "u", Password: first}); err != nil {
		t.Fatal(err)
	}
	check(first)
	if _, err := f.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "u", Password: second}); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("second UserAdd: got %v, want FailedPrecondition", err)
	}
	check(first)
	if _, err := f.UserChangePassword(t.Context(), &pb.AuthUserChangePasswordRequest{Name: "u", Password: second}); err != nil {
		t.Fatal(err)
	}
	check(second)
	made, err := bcrypt.GenerateFromPassword([]byte(first), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	change := &pb.AuthUserChangePasswordRequest{Name: "u", HashedPassword: base64.StdEncoding.EncodeToString(made)}
	if _, err := f.UserChangePassword(t.Context(), change); err != nil {
		t.Fatal(err)
	}
	check(first)
	none := &pb.AuthUserAddRequest{Name: "none", Password: unused, Options: &authpb.UserAddOptions{NoPassword: true}}
	if _, err := f.UserAdd(t.Context(), none); err != nil || len(f.stored("none")) != 0 {
		t.Errorf("%v, and a password of %d bytes", err, len(f.stored("none")))
	}
	if _, err := f.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "long", Password: strings.Repeat(unused, 9)}); status.Code(err) != codes.Unknown {
		t.Errorf("a long password: %v", err)
	}
	got, err := f.UserGet(t.Context(), &pb.AuthUserGetRequest{Name: "u"})
	if err != nil {
		t.Fatal(err)
	}
	logged := f.logs.String()
	if !strings.Contains(logged, "/etcdserverpb.Auth/UserAdd") || !strings.Contains(logged, "name=u") {
		t.Errorf("the log does not tell of the requests:\n%s", logged)
	}
	for _, secret := range secrets {
		if strings.Contains(logged, secret) || strings.Contains(got.String(), secret) {
			t.Errorf("%q can be read in the log or in the answer", secret)
		}
	}
}

func TestInvalidBcryptCostUsesDefault(t *testing.T) {
	for _, c := range []struct{ given, want int }{
		{0, bcrypt.DefaultCost}, {bcrypt.MinCost - 1, bcrypt.DefaultCost}, {bcrypt.MaxCost + 1, bcrypt.DefaultCost},
		{bcrypt.MinCost, bcrypt.MinCost}, {bcrypt.MinCost + 1, bcrypt.MinCost + 1},
	} {
		f := newAuthFixture(t, c.given)
		if _, err := f.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "u", Password: "p"}); err != nil {
			t.Fatal(err)
		}
		if cost, err := bcrypt.Cost(f.stored("u")); err != nil || cost != c.want {
			t.Errorf("--bcrypt-cost %d hashes with cost %d (%v), want %d", c.given, cost, err, c.want)
		}
	}
}

// AuthEnable requires that the user root exists and has the role root. Afterwards only root may change users.
func TestAuthEnable(t *testing.T) {
	f := newAuthFixture(t, bcrypt.MinCost)
	ctx := t.Context()
	if _, err := f.AuthEnable(ctx, &pb.AuthEnableRequest{}); !errors.Is(rpctypes.Error(err), rpctypes.ErrRootUserNotExist) {
		t.Errorf("without root: %v", err)
	}
	if _, err := f.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "p"}); err != nil {
		t.Fatal(err)
	}
	if _, err := f.AuthEnable(ctx, &pb.AuthEnableRequest{}); !errors.Is(rpctypes.Error(err), rpctypes.ErrRootRoleNotExist) {
		t.Errorf("without the role root: %v", err)
	}
	if _, err := f.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "p"}); !errors.Is(rpctypes.Error(err), rpctypes.ErrAuthNotEnabled) {
		t.Errorf("a login while it is off: %v", err)
	}
	if _, err := f.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}); err != nil {
		t.Fatal(err)
	}
	if _, err := f.AuthEnable(ctx, &pb.AuthEnableRequest{}); err != nil {
		t.Fatal(err)
	}
	got, err := f.AuthStatus(ctx, &pb.AuthStatusRequest{})
	if err != nil || !got.Enabled || got.AuthRevision != 3 || got.Header.GetRevision() != 1 {
		t.Errorf("AuthStatus = %v, %v; want enabled, auth revision 3 and revision 1", got, err)
	}
	if _, err := f.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "u", Password: "p"}); !errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty) {
		t.Errorf("anonymous UserAdd: got %v, want ErrUserEmpty", err)
	}
	for _, r := range []*pb.AuthenticateRequest{{Name: "root", Password: "q"}, {Name: "nobody", Password: "p"}, {Name: "", Password: ""}} {
		if _, err := f.Authenticate(ctx, r); !errors.Is(rpctypes.Error(err), rpctypes.ErrAuthFailed) {
			t.Errorf("the login %v: %v", r, err)
		}
	}
	in, err := f.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "p"})
	if err != nil {
		t.Fatal(err)
	}
	ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, in.Token)
	if _, err := f.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "u", Password: "p"}); err != nil {
		t.Error(err)
	}
	if strings.Contains(f.logs.String(), in.Token) {
		t.Error("the log shows the token")
	}
	if _, err := f.AuthDisable(ctx, &pb.AuthDisableRequest{}); err != nil {
		t.Error(err)
	}
	if _, err := f.UserDelete(t.Context(), &pb.AuthUserDeleteRequest{Name: "u"}); err != nil {
		t.Errorf("with authentication off: %v", err)
	}
}

// The function route runs a handler again, or forwards its request, if this server has lost the leadership meanwhile.
// A user must not get the empty password then.
func TestRepeatedRequestKeepsItsPassword(t *testing.T) {
	f := newAuthFixture(t, bcrypt.MinCost)
	s := &authServer{Server: New(Options{Store: f.store, MaxRequestBytes: 1 << 20, BcryptCost: uint(bcrypt.MinCost)})}
	add := &pb.AuthUserAddRequest{Name: "u", Password: "secret"}
	for range 2 {
		if _, err := s.UserAdd(t.Context(), add); err != nil {
			t.Fatal(err)
		}
		if err := bcrypt.CompareHashAndPassword(f.stored("u"), []byte("secret")); err != nil {
			t.Errorf("the user has another password: %v", err)
		}
		if _, err := s.UserDelete(t.Context(), &pb.AuthUserDeleteRequest{Name: "u"}); err != nil {
			t.Fatal(err)
		}
	}
}

type deposedCompactor struct{}

func (deposedCompactor) Compacted()                   {}
func (deposedCompactor) Finish(context.Context) error { return drivers.ErrNoLeader }

// A compaction that is committed must not be repeated: the client would hear that its own revision has been compacted.
func TestCommittedCompactionIsNotRepeated(t *testing.T) {
	f := newAuthFixture(t, bcrypt.MinCost)
	s := &kvServer{Server: New(Options{Store: f.store, MaxRequestBytes: 1 << 20, Compactor: deposedCompactor{}})}
	if _, err := s.Compact(t.Context(), &pb.CompactionRequest{Revision: 1, Physical: true}); !errors.Is(err, rpctypes.ErrGRPCTimeout) {
		t.Errorf("got %v, want an unknown outcome", err)
	}
}
