package host

import (
	"context"
	"encoding/json"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/reclaim"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Reclaim implements keelson.v1.Stores.
func (s storesService) Reclaim(ctx context.Context, r *adminpb.StoreReclaimRequest) (*adminpb.StoreReclaimResponse, error) {
	t, leave, err := s.host.visitFor(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	defer leave()
	if !r.DryRun {
		s.host.logger.Info("reclaiming the space of a store", "store", r.Name, "administrator", admin.Administrator(ctx))
	}
	provider := s.host.providerOf(&catalog.Entry{Name: r.Name})
	raise := []remedy.Step{provider.call("raise its quota", "set", "--quota=SIZE")}
	var result *reclaim.Result
	err = t.asRoot(ctx, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		result, err = reclaim.Run(ctx, reclaim.Options{Servers: reclaim.Through(conn), DryRun: r.DryRun, UpTo: r.UpTo, RaiseQuota: raise})
		return err
	})
	if (err != nil || !result.Done) && s.host.isStopping(t) {
		return nil, status.Errorf(codes.Aborted, `the store was stopped meanwhile: see "keelson store show %s", and reclaim again`, r.Name)
	}
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	for i := range result.Problems {
		p := &result.Problems[i]
		p.SetPlan(provider.ways(p.Plan))
	}
	encoded, err := json.Marshal(result)
	return &adminpb.StoreReclaimResponse{Result: encoded}, err
}
