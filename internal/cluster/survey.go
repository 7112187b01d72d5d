package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/peer"
)

// helloTimeout is how long a server may take to answer a survey.
const helloTimeout = 3 * time.Second

// surveyor asks servers with --peers for their state.
type surveyor struct {
	dialing peer.Dialing
	request *peerspb.HelloRequest
}

// ask calls all servers at once. The server with the name of own is not called: own is its answer.
func (s surveyor) ask(ctx context.Context, all selfmanage.Peers, own *peerspb.State) selfmanage.Survey {
	answers := make(selfmanage.Survey, len(all))
	var asking sync.WaitGroup
	for i, p := range all {
		answers[i].Peer = p
		if slices.Contains(own.PeerUrls, p.URL) {
			answers[i].State = own
			continue
		}
		asking.Go(func() { answers[i].State, answers[i].Err = s.hello(ctx, p.URL) })
	}
	asking.Wait()
	return answers
}

// Survey asks all the servers, for a caller that is not one of them.
func Survey(ctx context.Context, dialing peer.Dialing, all selfmanage.Peers) selfmanage.Survey {
	return surveyor{dialing: dialing, request: new(peerspb.HelloRequest)}.ask(ctx, all, new(peerspb.State))
}

var errNoPeersFlag = errors.New("it runs without --peers")

// hello calls one server. Each call has a connection of its own, and so resolves the name anew.
func (s surveyor) hello(ctx context.Context, url string) (*peerspb.State, error) {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	conn, err := s.dialing.Dial(url)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	switch state, err := peerspb.NewPeersClient(conn).Hello(ctx, s.request); {
	case status.Code(err) == codes.Unimplemented:
		return nil, errNoPeersFlag
	case err != nil:
		return nil, plainError(err)
	case !slices.Contains(state.PeerUrls, url):
		// A cached address may have gone to another server.
		return nil, fmt.Errorf("%s at %s responds instead", state.Name, strings.Join(state.PeerUrls, ","))
	default:
		return state, nil
	}
}

// plainError returns the error of a call without gRPC's wrapping.
func plainError(err error) error { return errors.New(rpctext.Plain(status.Convert(err).Message())) }
