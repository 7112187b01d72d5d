// Package reason names the causes that a program must tell apart, so that no decision depends on the wording of a message.
//
// A reason travels as a detail of a gRPC status, or as a field of a condition.
// The package must not know the rest of the project. It has no state.
package reason

import (
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Reason is sent and stored, so its value must not change.
type Reason string

const (
	// LogInAgain ends a watch stream that began before authentication was turned on.
	LogInAgain Reason = "LOG_IN_AGAIN"
	// StillFull says that a defragmentation has worked, but has not freed enough.
	StillFull Reason = "STILL_FULL"
	// RaftLogCut says that a Raft log has lost writes. Unlike on Postgres, the store goes on serving.
	RaftLogCut Reason = "RAFT_LOG_CUT"
	// OnlyCopy says that a store's files are gone, so only the running server still has the data.
	OnlyCopy Reason = "ONLY_COPY"
)

// Errorf returns a gRPC error that carries the reason.
func (r Reason) Errorf(code codes.Code, format string, args ...any) error {
	s := status.Newf(code, format, args...)
	if detailed, err := s.WithDetails(&errdetails.ErrorInfo{Domain: "keelson", Reason: string(r)}); err == nil {
		s = detailed
	}
	return s.Err()
}

// Of returns the reason of a gRPC error, which may be wrapped, or "".
func Of(err error) Reason {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			return Reason(info.Reason)
		}
	}
	return ""
}

// FromServer reports whether a server has sent an error, and not the connection. The prefix is the only sign that etcd gives.
func FromServer(err error) bool {
	return err != nil && (strings.Contains(err.Error(), "etcdserver:") || strings.Contains(err.Error(), "keelson:"))
}

// DiskFull reports whether an error quotes the system's words for a full disk, as those of etcd and Postgres do.
func DiskFull(err error) bool { return strings.Contains(strings.ToLower(err.Error()), "no space left") }
