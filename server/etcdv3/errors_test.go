package etcdv3

import (
	"context"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"slices"
	"strconv"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Each error, wrapped or not, must get etcd's code and text. If an error wraps several causes, the most specific cause decides.
func TestErrors(t *testing.T) {
	const (
		compacted   = "etcdserver: mvcc: required revision has been compacted"
		future      = "etcdserver: mvcc: required revision is a future revision"
		notFound    = "etcdserver: key not found"
		duplicate   = "etcdserver: duplicate key given in txn request"
		noLease     = "etcdserver: requested lease not found"
		leaseExists = "etcdserver: lease already exists"
		longTTL     = "etcdserver: too large lease TTL"
		noSpace     = "etcdserver: mvcc: database space exceeded"
		corrupt     = "etcdserver: corrupt cluster"
		stopped     = "etcdserver: server stopped"
		timedOut    = "etcdserver: request timed out"
		unhealthy   = "etcdserver: unhealthy cluster"
		badPassword = "auth: authentication failed, password was given for no password user"
		notGiven    = "etcdserver: permission not given"
		notStarted  = "etcdserver: re-configuration failed due to not enough started members"
		tooCostly   = "keelson: the transaction reads too many keys or too many bytes of values: send its operations one by one"
		manyQuotas  = "keelson: a store can have at most 10000 quotas: remove one, or cover many prefixes with one quota and --each"
		standby     = "keelson: this store is a standby: change its users, roles and quotas after the cutover"
		tooLarge    = "keelson: the response is larger than 2 GiB: request fewer keys at once, for example with a limit"
	)
	// These error messages are exempt from the check against etcd's rpctypes package, which lacks them or gives them another gRPC code.
	unnamed := []string{badPassword, notGiven, notStarted, tooCostly, tooLarge, manyQuotas, standby, "keelson: this server does not lead"} // clients never see the last text
	both := func(a, b error) error { return fmt.Errorf("%w: %w", a, b) }
	for _, c := range []struct {
		err  error
		code codes.Code
		text string
	}{
		{mvcc.ErrCompacted, codes.OutOfRange, compacted},
		{mvcc.ErrFutureRev, codes.OutOfRange, future},
		{mvcc.ErrKeyNotFound, codes.InvalidArgument, notFound},
		{mvcc.ErrDuplicateKey, codes.InvalidArgument, duplicate},
		{mvcc.ErrLeaseNotFound, codes.NotFound, noLease},
		{mvcc.ErrLeaseExists, codes.FailedPrecondition, leaseExists},
		{mvcc.ErrLeaseTTLTooLong, codes.OutOfRange, longTTL},
		{mvcc.ErrTooCostly, codes.ResourceExhausted, tooCostly},
		{mvcc.ErrAnswerTooLarge, codes.ResourceExhausted, tooLarge},
		{mvcc.ErrTooManyQuotas, codes.FailedPrecondition, manyQuotas},
		{mvcc.ErrNoSpace, codes.ResourceExhausted, noSpace},
		{mvcc.ErrCorrupt, codes.DataLoss, corrupt},
		{mvcc.ErrMemberExists, codes.FailedPrecondition, "etcdserver: member ID already exist"},
		{mvcc.ErrMemberNotFound, codes.NotFound, "etcdserver: member not found"},
		{mvcc.ErrMemberRemoved, codes.NotFound, "etcdserver: member not found"},
		{mvcc.ErrMemberNotLearner, codes.FailedPrecondition, "etcdserver: can only promote a learner member"},
		{mvcc.ErrPeerURLExists, codes.FailedPrecondition, "etcdserver: Peer URLs already exists"},
		{mvcc.ErrTooManyLearners, codes.FailedPrecondition, "etcdserver: too many learner members in cluster"},
		{mvcc.ErrNotEnoughStarted, codes.Unknown, notStarted},
		{errNotReady, codes.FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader"},
		{errUnhealthy, codes.Unavailable, unhealthy},
		{mvcc.ErrUserEmpty, codes.InvalidArgument, "etcdserver: user name is empty"},
		{mvcc.ErrUserExists, codes.FailedPrecondition, "etcdserver: user name already exists"},
		{mvcc.ErrUserNotFound, codes.FailedPrecondition, "etcdserver: user name not found"},
		{mvcc.ErrNameTooLong, codes.InvalidArgument, "etcdserver: request is too large"},
		{mvcc.ErrBadPassword, codes.Unknown, badPassword},
		{mvcc.ErrRoleEmpty, codes.InvalidArgument, "etcdserver: role name is empty"},
		{mvcc.ErrRoleExists, codes.FailedPrecondition, "etcdserver: role name already exists"},
		{mvcc.ErrRoleNotFound, codes.FailedPrecondition, "etcdserver: role name not found"},
		{mvcc.ErrRoleNotGranted, codes.FailedPrecondition, "etcdserver: role is not granted to the user"},
		{mvcc.ErrPermissionNotGiven, codes.InvalidArgument, notGiven},
		{mvcc.ErrPermissionNotGranted, codes.FailedPrecondition, "etcdserver: permission is not granted to the role"},
		{mvcc.ErrInvalidAuthMgmt, codes.InvalidArgument, "etcdserver: invalid auth management"},
		{sqllog.ErrStopped, codes.Unavailable, stopped},
		{sqllog.ErrTimeout, codes.Unavailable, timedOut},
		{sqllog.ErrStorage, codes.Unavailable, unhealthy},
		{drivers.ErrUncertain, codes.Unavailable, timedOut},
		{drivers.ErrNoSpace, codes.ResourceExhausted, noSpace},
		{drivers.ErrClosed, codes.Unavailable, stopped},
		// Storage errors with a cause.
		{both(sqllog.ErrStorage, drivers.ErrNoSpace), codes.ResourceExhausted, noSpace},
		{both(sqllog.ErrStorage, drivers.ErrClosed), codes.Unavailable, stopped},
		{both(drivers.ErrUncertain, drivers.ErrCorrupt), codes.Unavailable, "etcdserver: request timed out"},
		{both(sqllog.ErrStorage, drivers.ErrReadOnly), codes.Unavailable, unhealthy},
		{both(sqllog.ErrStorage, drivers.ErrScrubbed), codes.Unavailable, unhealthy},
		// An unknown outcome must never be reported as a definite failure.
		{both(drivers.ErrUncertain, drivers.ErrNoSpace), codes.Unavailable, timedOut},
		{both(drivers.ErrNoSpace, drivers.ErrUncertain), codes.Unavailable, timedOut},
		{both(sqllog.ErrStorage, drivers.ErrUncertain), codes.Unavailable, timedOut},
	} {
		for _, err := range []error{c.err, fmt.Errorf("an operation: %w", c.err), errors.Join(errors.New("another"), c.err)} {
			got := status.Convert(grpcError(err))
			if got.Code() != c.code || got.Message() != c.text {
				t.Errorf("%v becomes %v %q, want %v %q", err, got.Code(), got.Message(), c.code, c.text)
			}
		}
		var known rpctypes.EtcdError
		if !slices.Contains(unnamed, c.text) && (!errors.As(rpctypes.Error(grpcError(c.err)), &known) || known.Code() != c.code || known.Error() != c.text) {
			t.Errorf("etcd's clients do not know %v", grpcError(c.err))
		}
	}
	for _, e := range errorTable {
		if !slices.Contains(unnamed, status.Convert(e.answer).Message()) && !errors.As(rpctypes.Error(e.answer), new(rpctypes.EtcdError)) {
			t.Errorf("%v becomes %v, which etcd's clients do not know", e.is, e.answer)
		}
		if !errors.Is(grpcError(e.is), e.answer) {
			t.Errorf("%v becomes %v: another line of the table comes before", e.is, grpcError(e.is))
		}
	}
}

// grpcError returns nil and gRPC errors unchanged. An unrecognized error gets the code Unknown, as in etcd.
func TestOtherErrors(t *testing.T) {
	if err := grpcError(nil); err != nil {
		t.Error(err)
	}
	if err := grpcError(rpctypes.ErrGRPCTooManyOps); !errors.Is(err, rpctypes.ErrGRPCTooManyOps) {
		t.Error(err)
	}
	if got := status.Convert(grpcError(errors.New("strange"))); got.Code() != codes.Unknown || got.Message() != "strange" {
		t.Error(got)
	}
	for _, err := range []error{context.Canceled, context.DeadlineExceeded} {
		got := status.Convert(grpcError(fmt.Errorf("an operation: %w", err)))
		if want := status.FromContextError(err); got.Code() != want.Code() || got.Message() != want.Message() {
			t.Errorf("%v, want %v", got, want)
		}
	}
}

// Every sentinel error in sqllog/mvcc/index.go and sqllog/store.go must have a line in errorTable.
func TestTableIsComplete(t *testing.T) {
	answered := map[string]bool{}
	for _, e := range errorTable {
		answered[e.is.Error()] = true
	}
	for _, file := range []string{"../../sqllog/mvcc/index.go", "../../sqllog/store.go"} {
		texts := sentinels(t, file)
		if len(texts) < 3 {
			t.Errorf("%s has only %d errors", file, len(texts))
		}
		for _, text := range texts {
			if !answered[text] {
				t.Errorf("%s: %q has no line in the table", file, text)
			}
		}
	}
}

// sentinels returns the string literals in a file's top-level var declarations. It assumes that each literal is the text of an error.
func sentinels(t *testing.T, file string) (texts []string) {
	t.Helper()
	f, err := parser.ParseFile(token.NewFileSet(), file, nil, 0)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range f.Decls {
		vars, ok := d.(*ast.GenDecl)
		if !ok || vars.Tok != token.VAR {
			continue
		}
		ast.Inspect(vars, func(n ast.Node) bool {
			if s, ok := n.(*ast.BasicLit); ok && s.Kind == token.STRING {
				text, err := strconv.Unquote(s.Value)
				if err != nil {
					t.Fatal(err)
				}
				texts = append(texts, text)
			}
			return true
		})
	}
	return texts
}

// A canceled request is not reported as a storage failure. An unknown outcome stays unknown, whatever its cause.
func TestErrorsOfContexts(t *testing.T) {
	for _, c := range []struct {
		err  error
		want codes.Code
	}{
		{fmt.Errorf("%w: %w", sqllog.ErrStorage, context.Canceled), codes.Canceled},
		{fmt.Errorf("%w: %w", sqllog.ErrStorage, context.DeadlineExceeded), codes.DeadlineExceeded},
		{fmt.Errorf("%w: %w", drivers.ErrUncertain, context.Canceled), codes.Unavailable},
		{sqllog.ErrStorage, codes.Unavailable},
	} {
		if got := status.Code(grpcError(c.err)); got != c.want {
			t.Errorf("%v becomes %v, want %v", c.err, got, c.want)
		}
	}
}

// Damage has a text of its own, which does not show the driver's error.
func TestDamageIsDataLoss(t *testing.T) {
	err := grpcError(fmt.Errorf("%w: /var/lib/keelson.db: %w", sqllog.ErrStorage, drivers.ErrCorrupt))
	want := "keelson: stored data is damaged: the server's log says where, and how to fix it"
	if got := status.Convert(err); got.Code() != codes.DataLoss || got.Message() != want {
		t.Errorf("got %v, want DataLoss with %q", err, want)
	}
}
