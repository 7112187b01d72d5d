package heal

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/backup/source"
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
	sound, err := s.healer.mendForOperator(ctx, r.Position, r.Value)
	if err != nil { // it may name files
		s.healer.Logger.Error("a damaged value could not be replaced", "position", r.Position, "error", err)
		return nil, status.Error(codes.Internal, "keelson: the value could not be written: the server's log says why")
	}
	return &healpb.OfferResponse{Sound: sound}, nil
}

// Result says what has become of a damaged value.
type Result struct {
	damage.Value
	Healed bool
}

// Supply gives one server the values that it knows to be damaged. It calls find only if there are any, with the store's ID in a
// continuous backup, and does not close the source. The results count also after an error.
func Supply(ctx context.Context, conn grpc.ClientConnInterface, find func(store string) (*source.Source, error)) (results []Result, _ error) {
	client := healpb.NewHealClient(conn)
	damaged, err := client.Damaged(ctx, new(healpb.DamagedRequest))
	if status.Code(err) == codes.Unimplemented {
		return nil, errors.New("the server is etcd or a release of Keelson before 0.6, and cannot take values from a backup")
	}
	if err != nil {
		return nil, err
	}
	s := search{wanted: map[damage.Value]int64{}, offer: func(ctx context.Context, position int64, value []byte) (bool, error) {
		resp, err := client.Offer(ctx, &healpb.OfferRequest{Position: position, Value: value})
		return resp.GetSound(), err
	}}
	for _, v := range damaged.Values {
		name := damage.Value{Key: string(v.Key), Revision: v.Revision}
		s.wanted[name] = v.Position
		results = append(results, Result{Value: name})
	}
	if len(results) > 0 {
		var from *source.Source
		if from, err = find(damaged.BackupStore); err == nil {
			err = s.run(ctx, from)
		}
	}
	for i, r := range results {
		results[i].Healed = s.wanted[r.Value] == 0
	}
	if damaged.OtherDamage {
		err = errors.Join(err, errors.New("there is damage outside of values: keelson status has its remedy"))
	}
	return results, err
}
