package host

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/healpb"
)

// healService passes an administrator's calls of keelson.v1.Heal on to the store that their metadata name. They can read no value, and
// change no intact one.
type healService struct {
	healpb.UnimplementedHealServer
	host *Host
}

func (s healService) Damaged(ctx context.Context, r *healpb.DamagedRequest) (resp *healpb.DamagedResponse, err error) {
	err = s.call(ctx, func(ctx context.Context, store healpb.HealClient) error {
		resp, err = store.Damaged(ctx, r)
		return err
	})
	return resp, err
}

func (s healService) Offer(ctx context.Context, r *healpb.OfferRequest) (resp *healpb.OfferResponse, err error) {
	err = s.call(ctx, func(ctx context.Context, store healpb.HealClient) error {
		// A store that was loaded again takes each value for intact until it has read its note. Damaged waits for that.
		if _, err = store.Damaged(ctx, new(healpb.DamagedRequest)); err == nil {
			resp, err = store.Offer(ctx, r)
		}
		return err
	})
	return resp, err
}

func (s healService) call(ctx context.Context, do func(context.Context, healpb.HealClient) error) error {
	names := metadata.ValueFromIncomingContext(ctx, adminpb.StoreKey)
	if len(names) != 1 {
		return status.Error(codes.Unimplemented, "an administrator heals a store with keelson store heal")
	}
	t, leave, err := s.host.visitFor(ctx, names[0])
	if err != nil {
		return err
	}
	defer leave()
	s.host.expectMore(t)
	s.host.logger.Info("healing a store", "store", names[0], "administrator", admin.Administrator(ctx))
	return t.asRoot(ctx, func(ctx context.Context, conn *grpc.ClientConn) error { return do(ctx, healpb.NewHealClient(conn)) })
}
