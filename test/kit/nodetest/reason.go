package nodetest

import (
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
)

// SentReason is like reason.Of, but ignores the words of the error.
func SentReason(err error) reason.Reason {
	s := status.Convert(err).Proto()
	if s != nil {
		s.Message = ""
	}
	return reason.Of(status.ErrorProto(s))
}
