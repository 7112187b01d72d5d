package quota

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A list has defaultChildren children for each quota, unless the client asks for more.
const defaultChildren, maxChildren = 5, 10_000

// Service implements keelson.v1.Quota. The context of a call must carry its user. All methods but List must run on the leader.
type Service struct {
	quotapb.UnsafeQuotaServer
	Store *sqllog.Store
	// Status translates the store's errors for gRPC.
	Status func(error) error
}

// Set implements quotapb.QuotaServer.
func (s *Service) Set(ctx context.Context, r *quotapb.QuotaSetRequest) (*quotapb.QuotaSetResponse, error) {
	if r.GetLimits().GetExact() {
		return nil, status.Error(codes.InvalidArgument, "keelson: call SetExact for the quota of an exact key")
	}
	return s.set(ctx, fromLimits(r.GetLimits()))
}

// SetExact implements quotapb.QuotaServer.
func (s *Service) SetExact(ctx context.Context, r *quotapb.QuotaSetRequest) (*quotapb.QuotaSetResponse, error) {
	q := fromLimits(r.GetLimits())
	q.Exact = true
	return s.set(ctx, q)
}

func fromLimits(l *quotapb.QuotaLimits) *mvcc.Quota {
	return &mvcc.Quota{Prefix: string(l.GetPrefix()), Each: l.GetEach(), Bytes: l.GetBytes(), Keys: l.GetKeys(), WriteRate: l.GetWriteRate()}
}

func (s *Service) set(ctx context.Context, q *mvcc.Quota) (*quotapb.QuotaSetResponse, error) {
	if err := q.Validate(); err != nil {
		return nil, status.Error(codes.InvalidArgument, "keelson: "+err.Error())
	}
	if q.Bytes == 0 && q.Keys == 0 && q.WriteRate == 0 {
		return nil, status.Error(codes.InvalidArgument, "keelson: a quota needs a limit of bytes, of keys or of the write rate")
	}
	previous, err := s.commit(ctx, q)
	if err != nil {
		return nil, err
	}
	return &quotapb.QuotaSetResponse{Previous: previous}, nil
}

// Remove implements quotapb.QuotaServer.
func (s *Service) Remove(ctx context.Context, r *quotapb.QuotaRemoveRequest) (*quotapb.QuotaRemoveResponse, error) {
	return s.remove(ctx, &mvcc.Quota{Prefix: string(r.Prefix), Each: r.Each})
}

// RemoveExact implements quotapb.QuotaServer.
func (s *Service) RemoveExact(ctx context.Context, r *quotapb.QuotaRemoveRequest) (*quotapb.QuotaRemoveResponse, error) {
	return s.remove(ctx, &mvcc.Quota{Prefix: string(r.Prefix), Each: r.Each, Exact: true})
}

func (s *Service) remove(ctx context.Context, q *mvcc.Quota) (*quotapb.QuotaRemoveResponse, error) {
	if err := q.Validate(); err != nil {
		return nil, status.Error(codes.InvalidArgument, "keelson: "+err.Error())
	}
	switch previous, err := s.commit(ctx, q); {
	case err != nil:
		return nil, err
	case previous != nil:
		return &quotapb.QuotaRemoveResponse{Previous: previous}, nil
	case q.Exact:
		return nil, status.Errorf(codes.NotFound, "keelson: there is no quota for the exact key %q: see keelson quota list", q.Prefix)
	case q.Each:
		return nil, status.Errorf(codes.NotFound, "keelson: there is no quota for each child of %q: see keelson quota list", q.Prefix)
	}
	return nil, status.Errorf(codes.NotFound, "keelson: there is no quota for %q as a whole: see keelson quota list. A quota that was set with --each is removed with --each, and likewise for --exact", q.Prefix)
}

func (s *Service) commit(ctx context.Context, q *mvcc.Quota) (previous *quotapb.QuotaLimits, _ error) {
	resp, err := s.Store.Do(ctx, q, len(q.Prefix))
	if old, _ := resp.(*mvcc.Quota); old != nil {
		previous = Limits(old)
	}
	return previous, s.Status(err)
}

// Limits returns q as a message.
func Limits(q *mvcc.Quota) *quotapb.QuotaLimits {
	return &quotapb.QuotaLimits{Prefix: []byte(q.Prefix), Each: q.Each, Exact: q.Exact, Bytes: q.Bytes, Keys: q.Keys, WriteRate: q.WriteRate}
}

// List implements quotapb.QuotaServer.
func (s *Service) List(ctx context.Context, r *quotapb.QuotaListRequest) (*quotapb.QuotaListResponse, error) {
	if r.Children < 0 || r.Children > maxChildren {
		return nil, status.Errorf(codes.InvalidArgument, "keelson: a list can have at most %d children of a quota, not %d", maxChildren, r.Children)
	}
	ix, err := s.Store.Linearizable(ctx)
	if err == nil {
		err = ix.CheckCaller(sqllog.CallerOf(ctx))
	}
	if err != nil {
		return nil, s.Status(err)
	}
	resp := &quotapb.QuotaListResponse{Revision: ix.Rev}
	for _, q := range ix.Quotas() {
		if !strings.HasPrefix(q.Prefix, string(r.Prefix)) {
			continue
		}
		st, err := statusOf(ctx, ix, &q, int(cmp.Or(r.Children, defaultChildren)))
		if err != nil {
			return nil, s.Status(err)
		}
		if st != nil {
			resp.Quotas = append(resp.Quotas, st)
		}
	}
	return resp, nil
}

// statusOf returns a quota with its n fullest scopes. It returns nil if the user may read neither the prefix nor one of its children.
func statusOf(ctx context.Context, ix *mvcc.Index, q *mvcc.Quota, n int) (*quotapb.QuotaStatus, error) {
	caller, keys := sqllog.CallerOf(ctx), q.Range()
	keys.Start = max(keys.Start, "\x00") // no key is empty, and a permission for all keys begins with a zero byte
	denied := ix.CheckRead(caller, keys)
	if denied != nil && !errors.Is(denied, mvcc.ErrPermissionDenied) {
		return nil, denied
	}
	var fullest []mvcc.QuotaUse
	trim := func() {
		slices.SortStableFunc(fullest, func(a, b mvcc.QuotaUse) int {
			return cmp.Or(cmp.Compare(Share(q, b.Bytes, b.Keys), Share(q, a.Bytes, a.Keys)), cmp.Compare(b.Bytes, a.Bytes))
		})
		fullest = fullest[:min(n, len(fullest))]
	}
	st := &quotapb.QuotaStatus{Limits: Limits(q)}
	for u := range ix.QuotaUse(q) {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if denied != nil && ix.CheckRead(caller, u.Range) != nil {
			continue
		}
		if q.Each {
			st.Children++
		}
		if fullest = append(fullest, u); len(fullest) >= 2*n {
			trim()
		}
	}
	if denied != nil && len(fullest) == 0 {
		return nil, nil
	}
	trim()
	for _, u := range fullest {
		st.Use = append(st.Use, &quotapb.QuotaUse{Prefix: []byte(u.Range.Start), Bytes: u.Bytes, Keys: u.Keys})
	}
	return st, nil
}

// Share returns how full a scope is by the tighter of its limits: 1 means full. It returns 0 if the quota limits only the write rate.
func Share(q *mvcc.Quota, bytes, keys int64) (share float64) {
	if q.Bytes > 0 {
		share = float64(bytes) / float64(q.Bytes)
	}
	if q.Keys > 0 {
		share = max(share, float64(keys)/float64(q.Keys))
	}
	return share
}
