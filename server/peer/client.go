package peer

import (
	"context"
	"errors"

	"google.golang.org/grpc"
)

// unary returns an interceptor that adds the caller's metadata to each call, and passes errors through checkRefusal.
func (n *Network) unary(who caller) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		return n.checkRefusal(who.to, next(n.withState(who).attach(ctx), method, req, reply, conn, opts...))
	}
}

func (n *Network) stream(who caller) grpc.StreamClientInterceptor {
	return func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		s, err := next(n.withState(who).attach(ctx), desc, conn, method, opts...)
		if err != nil {
			return nil, n.checkRefusal(who.to, err)
		}
		return &checkedStream{ClientStream: s, network: n, to: who.to}, nil
	}
}

func (n *Network) withState(who caller) caller {
	who.noEntries = n.o.AwaitsFirstEntry != nil && n.o.AwaitsFirstEntry()
	if n.o.Published != nil {
		who.published = n.o.Published()
	}
	return who
}

// checkRefusal converts a refusal by the other member's Guard to an error such as ErrRemoved.
// For ErrRemoved and ErrLostData, checkRefusal also schedules the matching callback of NetworkOptions.
func (n *Network) checkRefusal(to uint64, err error) error {
	if err == nil {
		return nil
	}
	err = decodeRefusal(err)
	switch {
	case errors.Is(err, ErrRemoved):
		n.reports.add(eventRemoved, to)
	case errors.Is(err, ErrLostData):
		n.reports.add(eventLostData, to)
	}
	return err
}

// checkedStream passes receive errors through checkRefusal.
type checkedStream struct {
	grpc.ClientStream
	network *Network
	to      uint64
}

func (s *checkedStream) RecvMsg(m any) error {
	return s.network.checkRefusal(s.to, s.ClientStream.RecvMsg(m))
}
