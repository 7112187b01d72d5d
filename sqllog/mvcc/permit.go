package mvcc

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// user returns the user name that the log records for the request's changes, or "" if there is no user.
func (ev *evaluator) user() string {
	if !ev.b.ix.AuthEnabled() || ev.caller == nil {
		return ""
	}
	return ev.caller.User
}

// permit returns an error if the caller lacks permission for the request. It uses the state just before the request, so a write cannot race
// with a change of roles. Internal requests are always permitted, except that Quota, EnableAuth and DisableAuth need the role root.
func (ev *evaluator) permit(request any) error {
	ix := &ev.b.ix
	if !ix.AuthEnabled() {
		return nil
	}
	switch r := request.(type) {
	case *pb.PutRequest:
		return ev.permitPut(r)
	case *pb.DeleteRangeRequest:
		return ev.permitDelete(r)
	case *pb.TxnRequest:
		// If the client sent a token, check that it is valid. Do not require one here: a transaction without keys needs no user.
		if ev.caller != nil {
			if err := ix.checkKeys(ev.caller, func(*rights) bool { return true }); err != nil {
				return err
			}
		}
		return ev.permitTxn(r)
	case *pb.LeaseGrantRequest:
		return ix.CheckCaller(ev.caller)
	case *pb.LeaseRevokeRequest:
		if err := ix.CheckCaller(ev.caller); err != nil {
			return err
		}
		return ev.permitLease(r.ID)
	case *pb.AlarmRequest:
		if r.Action == pb.AlarmRequest_GET {
			return ix.CheckCaller(ev.caller)
		}
		return ix.CheckRoot(ev.caller)
	case *Checkpoint, *Expire, *Renew, *Barrier, *Identity, *Inventory, *SwapTrust, *WantedSize, *Resize, *Rest, *Mirror,
		*Member, *Founding, *Bootstrap, *AddMember, *RemoveMember, *PromoteMember, *UpdateMember, *PublishMember:
		return nil
	}
	return ix.CheckRoot(ev.caller)
}

func (ev *evaluator) permitPut(r *pb.PutRequest) error {
	key := NewRange(r.Key, nil)
	if err := ev.b.ix.CheckWrite(ev.caller, key); err != nil {
		return err
	}
	// To attach a key to a lease, the caller must be allowed to revoke that lease.
	if err := ev.permitLease(r.Lease); err != nil || !r.PrevKv {
		return err
	}
	return ev.b.ix.CheckRead(ev.caller, key)
}

func (ev *evaluator) permitLease(id int64) error {
	l := ev.b.ix.Lease(id)
	if l == nil {
		return nil
	}
	return ev.b.ix.CheckWriteLease(ev.caller, l)
}

func (ev *evaluator) permitDelete(r *pb.DeleteRangeRequest) error {
	keys := NewRange(r.Key, r.RangeEnd)
	if err := ev.b.ix.CheckWrite(ev.caller, keys); err != nil || !r.PrevKv {
		return err
	}
	return ev.b.ix.CheckRead(ev.caller, keys)
}

// permitTxn checks the permissions for both branches, whichever one the compares choose.
func (ev *evaluator) permitTxn(r *pb.TxnRequest) error {
	for _, c := range r.Compare {
		if err := ev.b.ix.CheckRead(ev.caller, NewRange(c.Key, c.RangeEnd)); err != nil {
			return err
		}
	}
	for _, branch := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range branch {
			if err := ev.permitOp(op); err != nil {
				return err
			}
		}
	}
	return nil
}

func (ev *evaluator) permitOp(op *pb.RequestOp) error {
	switch r := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		return ev.b.ix.CheckRead(ev.caller, NewRange(r.RequestRange.Key, r.RequestRange.RangeEnd))
	case *pb.RequestOp_RequestPut:
		return ev.permitPut(r.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return ev.permitDelete(r.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return ev.permitTxn(r.RequestTxn)
	}
	return nil
}
