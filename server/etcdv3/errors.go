package etcdv3

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// errorTable maps internal errors to etcd's gRPC errors. The first match is used.
var errorTable = []struct{ is, answer error }{
	{mvcc.ErrCompacted, rpctypes.ErrGRPCCompacted},
	{mvcc.ErrFutureRev, rpctypes.ErrGRPCFutureRev},
	{mvcc.ErrKeyNotFound, rpctypes.ErrGRPCKeyNotFound},
	{mvcc.ErrDuplicateKey, rpctypes.ErrGRPCDuplicateKey},
	{mvcc.ErrLeaseNotFound, rpctypes.ErrGRPCLeaseNotFound},
	{mvcc.ErrLeaseExists, rpctypes.ErrGRPCLeaseExist},
	{mvcc.ErrLeaseTTLTooLong, rpctypes.ErrGRPCLeaseTTLTooLarge},
	// etcd has no such error. Instead, it runs the transaction, and blocks all other clients for minutes.
	{mvcc.ErrTooCostly, status.Error(codes.ResourceExhausted, "keelson: the transaction reads too many keys or too many bytes of values: send its operations one by one")},
	// etcd has no error for an oversized response. It builds the whole response, which gRPC then refuses to send.
	{mvcc.ErrAnswerTooLarge, status.Error(codes.ResourceExhausted, "keelson: the response is larger than 2 GiB: request fewer keys at once, for example with a limit")},
	{mvcc.ErrTooManyQuotas, status.Error(codes.FailedPrecondition, "keelson: a store can have at most 10000 quotas: remove one, or cover many prefixes with one quota and --each")},
	{mvcc.ErrNoSpace, rpctypes.ErrGRPCNoSpace},
	{mvcc.ErrCorrupt, rpctypes.ErrGRPCCorrupt},
	{mvcc.ErrStandby, status.Error(codes.FailedPrecondition, "keelson: this store is a standby: change its users, roles and quotas after the cutover")},
	{mvcc.ErrMemberExists, rpctypes.ErrGRPCMemberExist},
	{mvcc.ErrMemberNotFound, rpctypes.ErrGRPCMemberNotFound},
	{mvcc.ErrMemberRemoved, rpctypes.ErrGRPCMemberNotFound},
	{mvcc.ErrMemberNotLearner, rpctypes.ErrGRPCMemberNotLearner},
	{mvcc.ErrPeerURLExists, rpctypes.ErrGRPCPeerURLExist},
	{mvcc.ErrTooManyLearners, rpctypes.ErrGRPCTooManyLearners},
	// etcd sends this text with the code Unknown, not with the code that rpctypes defines for this error.
	{mvcc.ErrNotEnoughStarted, status.Error(codes.Unknown, rpctypes.ErrMemberNotEnoughStarted.Error())},
	{errNotReady, rpctypes.ErrGRPCLearnerNotReady},
	{errUnhealthy, rpctypes.ErrGRPCUnhealthy},
	{mvcc.ErrPermissionDenied, rpctypes.ErrGRPCPermissionDenied},
	{mvcc.ErrInvalidAuthToken, rpctypes.ErrGRPCInvalidAuthToken},
	{mvcc.ErrAuthOldRevision, rpctypes.ErrGRPCAuthOldRevision},
	{mvcc.ErrNoRootUser, rpctypes.ErrGRPCRootUserNotExist},
	{mvcc.ErrNoRootRole, rpctypes.ErrGRPCRootRoleNotExist},
	{mvcc.ErrUserEmpty, rpctypes.ErrGRPCUserEmpty},
	{mvcc.ErrUserExists, rpctypes.ErrGRPCUserAlreadyExist},
	{mvcc.ErrUserNotFound, rpctypes.ErrGRPCUserNotFound},
	{mvcc.ErrNameTooLong, rpctypes.ErrGRPCRequestTooLarge},
	// etcd has no separate error for a password hash that is not valid base64. It returns this misleading error instead.
	{mvcc.ErrBadPassword, errNoPassword},
	{mvcc.ErrRoleEmpty, rpctypes.ErrGRPCRoleEmpty},
	{mvcc.ErrRoleExists, rpctypes.ErrGRPCRoleAlreadyExist},
	{mvcc.ErrRoleNotFound, rpctypes.ErrGRPCRoleNotFound},
	{mvcc.ErrRoleNotGranted, rpctypes.ErrGRPCRoleNotGranted},
	{mvcc.ErrPermissionNotGiven, rpctypes.ErrGRPCPermissionNotGiven},
	{mvcc.ErrPermissionNotGranted, rpctypes.ErrGRPCPermissionNotGranted},
	{mvcc.ErrInvalidAuthMgmt, rpctypes.ErrGRPCInvalidAuthMgmt},
	{sqllog.ErrStopped, rpctypes.ErrGRPCStopped},
	{sqllog.ErrStalled, rpctypes.ErrGRPCTimeoutDueToLeaderFail},
	{drivers.ErrUncertain, rpctypes.ErrGRPCTimeout},
	{drivers.ErrNotLeader, errNotLeading},
	{drivers.ErrNoLeader, rpctypes.ErrGRPCNoLeader},
	{drivers.ErrNoQuorum, rpctypes.ErrGRPCTimeout},
	{drivers.ErrNoSpace, rpctypes.ErrGRPCNoSpace},
	{drivers.ErrClosed, rpctypes.ErrGRPCStopped},
	{sqllog.ErrTimeout, rpctypes.ErrGRPCTimeout},
	// Report a storage failure with the code Unavailable. Clients of etcd get the same code: etcd exits when its disk fails, and a
	// lost connection is reported as Unavailable.
	{sqllog.ErrStorage, rpctypes.ErrGRPCUnhealthy},
}

// storageErrorTexts maps storage errors to texts for operators. The first match counts.
var storageErrorTexts = []struct {
	is  error
	say string
}{
	{drivers.ErrDiverged, "the database has lost writes that were acknowledged; the server refuses requests, and its log has the remedy"},
	{drivers.ErrNoSpace, "no space is left where the data is kept: free up disk space, no restart is needed"},
	{drivers.ErrCorrupt, "the data is damaged"},
	{drivers.ErrReadOnly, "the data cannot be written: it is read-only"},
	{sqllog.ErrTimeout, "a write to the data has taken too long"},
	{drivers.ErrUncertain, storageFails},
	{sqllog.ErrStorage, storageFails},
}

const storageFails = "the data cannot be read or written: the server's log says why"

// Explain describes err for status and health reports. It tries storageErrorTexts first, then the context errors and etcd's messages.
// It never returns the error message of a lower layer.
func Explain(err error) string {
	for _, t := range storageErrorTexts {
		if errors.Is(err, t.is) {
			return t.say
		}
	}
	for _, ctxErr := range []error{context.Canceled, context.DeadlineExceeded} {
		if errors.Is(err, ctxErr) {
			return ctxErr.Error()
		}
	}
	for _, e := range errorTable {
		if errors.Is(err, e.is) {
			return status.Convert(e.answer).Message()
		}
	}
	return storageFails
}

// dataLoss returns the answer to an error about damaged data, or nil. A write whose outcome is unknown keeps its usual error.
//
// etcd's clients pass an unknown text on, and do not retry this code. They would take the text of ErrGRPCCorrupt for the alarm CORRUPT.
func dataLoss(err error) error {
	d, ok := errors.AsType[*damage.Error](err)
	if !ok {
		d = new(damage.Error)
	}
	if !errors.Is(err, drivers.ErrCorrupt) || errors.Is(err, drivers.ErrUncertain) && !d.Done {
		return nil
	}
	return status.Error(codes.DataLoss, d.Message())
}

// grpcError translates an error of a lower layer to etcd's code and text.
func grpcError(err error) error {
	if err == nil {
		return nil
	}
	if answer := dataLoss(err); answer != nil {
		return answer
	}
	// Check for context errors before errorTable: a read that the client canceled is not a storage failure.
	if !errors.Is(err, drivers.ErrUncertain) {
		for _, ctxErr := range []error{context.Canceled, context.DeadlineExceeded} {
			if errors.Is(err, ctxErr) {
				return status.FromContextError(ctxErr).Err()
			}
		}
	}
	for _, e := range errorTable {
		if errors.Is(err, e.is) {
			return e.answer
		}
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.Error(codes.Unknown, err.Error())
}

const (
	// defaultRequestBytes is etcd's --max-request-bytes. A limit up to tinyRequestBytes is taken for one in the wrong unit.
	defaultRequestBytes = 1536 << 10
	tinyRequestBytes    = defaultRequestBytes / 64
	// mistakeTime is how long a refusal is remembered. condition.Kinds repeats it for the manual.
	mistakeTime = 15 * time.Minute
	// maxStrangers limits the names that are remembered.
	maxStrangers = 64
)

// Mistakes remembers the refusals that point at the server's set-up, and not at the client. Only a refused request touches it.
//
// It is safe for concurrent use, and its zero value is ready.
type Mistakes struct {
	mu        sync.Mutex
	tooLarge  time.Time
	strangers map[string]time.Time
}

// TooLarge reports whether a tiny limit has lately refused a request that etcd's default would allow.
func (m *Mistakes) TooLarge() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return !m.tooLarge.IsZero() && time.Since(m.tooLarge) < mistakeTime
}

// Strangers returns the sorted names of the certificates that were lately refused keys, because there was no such user.
func (m *Mistakes) Strangers() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.DeleteFunc(m.strangers, func(_ string, last time.Time) bool { return time.Since(last) >= mistakeTime })
	return slices.Sorted(maps.Keys(m.strangers))
}

// noteTooLarge is called for a request above the limit.
func (s *Server) noteTooLarge(size int) {
	if m := s.opts.Mistakes; m != nil && s.opts.RequestLimit() <= tinyRequestBytes && size <= defaultRequestBytes {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.tooLarge = time.Now()
	}
}

// noteStrangers is the step that notices a client whose certificate names no user.
func (s *Server) noteStrangers(ctx context.Context, c *unaryCall) (any, error) {
	resp, err := c.next(ctx)
	if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) && needsKeys(c.req) {
		if caller := s.presumedCaller(ctx); caller != nil && s.opts.Store.Index().User(caller.User) == nil {
			s.opts.Mistakes.addStranger(caller.User)
		}
	}
	return resp, err
}

func (m *Mistakes) addStranger(name string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.strangers == nil {
		m.strangers = map[string]time.Time{}
	}
	if _, known := m.strangers[name]; known || len(m.strangers) < maxStrangers {
		m.strangers[name] = time.Now()
	}
}

// needsKeys reports whether a request is of no use without a permission. For etcdctl endpoint health, a refusal is a success.
func needsKeys(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return string(r.Key) != "health"
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.TxnRequest:
		return true
	}
	return false
}
