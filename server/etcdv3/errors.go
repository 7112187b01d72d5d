package etcdv3

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/damage"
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
