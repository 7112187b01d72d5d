package heal

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/damage"
	"github.com/keelson-io/keelson/internal/protocol/healpb"
)

// Register adds the service keelson.v1.Heal. The server's interceptor must admit only root.
func (h *Healer) Register(g *grpc.Server) { healpb.RegisterHealServer(g, &service{healer: h}) }

type service struct {
	healpb.UnimplementedHealServer
	healer *Healer
}

func (s *service) Damaged(ctx context.Context, _ *healpb.DamagedRequest) (*healpb.DamagedResponse, error) {
	s.healer.Check(ctx)
	entries, unplaced := s.healer.damage()
	resp := &healpb.DamagedResponse{BackupStore: s.healer.backupStore(), OtherDamage: unplaced}
	for _, e := range entries {
		switch e.Harm {
		case damage.Unreadable:
			resp.OtherDamage = true
		case damage.Current, damage.Old:
			resp.Values = append(resp.Values, &healpb.DamagedValue{Position: e.Position, Key: []byte(e.Key), Revision: e.Revision})
		}
	}
	return resp, nil
}

func (s *service) Offer(ctx context.Context, r *healpb.OfferRequest) (*healpb.OfferResponse, error) {
	sound, err := s.healer.Store.Mend(ctx, r.Position, r.Value)
	if err != nil { // it may name files
		s.healer.Logger.Error("a damaged value could not be replaced", "position", r.Position, "error", err)
		return nil, status.Error(codes.Internal, "keelson: the value could not be written: the server's log says why")
	}
	return &healpb.OfferResponse{Sound: sound}, nil
}
