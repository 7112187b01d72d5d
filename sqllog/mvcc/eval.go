package mvcc

import (
	"runtime"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/drivers"
)

// MaxLeaseTTL is the longest time to live in seconds, as in etcd.
const MaxLeaseTTL = 9_000_000_000

// Checkpoint is an internal request that records the remaining TTL of leases, so that their deadlines survive a restart. A remaining
// time of 0 stands for the whole TTL. The request is ignored if Checkpoint.Term differs from Env.Term.
type Checkpoint struct {
	Leases []Remaining
	Term   uint64
}

// Remaining is the time in seconds that a lease has left. The fields Grant and Entry are optional conditions; 0 means no
// condition. The checkpoint skips the lease if Grant differs from Lease.Grant, or if Entry differs from Lease.Entry.
type Remaining struct{ ID, Remaining, Grant, Entry int64 }

// Expire is an internal request that revokes an expired lease. The request is refused if it is outdated, which can happen in two ways:
//   - The lease has a newer log entry than Expire.Entry, the last Lease.Entry that the sender saw.
//   - Expire.Term differs from Env.Term. A later leader may then have renewed the lease without writing an entry.
type Expire struct {
	ID, Entry int64
	Term      uint64
}

// Renew is an internal request that resets a lease to its whole TTL. It writes the renewal to the log, so that all servers see it. The
// response is the TTL in seconds, as an int64.
type Renew struct{ ID int64 }

// Barrier is an internal request that appends a log entry but changes no data. Its success proves that the log is writable.
type Barrier struct {
	// Room is the number of bytes that the log must have room for.
	Room int
}

// Env holds the inputs of an evaluation other than the index and the requests.
type Env struct {
	// Values reads values from the log. It is called only for positions up to Index.End.
	Values Values
	// Callers has the caller of each request. A nil or missing element means that the client has not logged in.
	Callers []*Caller
	// Certificates has the name in the client certificate of each request, or "". Elements may be missing. The names give no rights.
	// Deletes record them while authentication is off. Puts do so only with CertificateInPuts.
	Certificates      []string
	CertificateInPuts bool
	// MinLeaseTTL is the shortest TTL granted, in seconds.
	MinLeaseTTL int64
	// Term is the term in which this server is the leader. It is 0 if the servers do not use a leader.
	Term uint64
	// Corrupt reports whether the index's alarms forbid writes on this server. If the field is nil, any CORRUPT alarm forbids them.
	Corrupt func(*Index) bool
	// If Env.Later is true, Evaluate skips the large range reads of transactions. Result.Finish runs them after the commit.
	Later bool
	// Ended returns an error once the client has stopped waiting for a read. Optional.
	Ended func() error
	// NewGeneration, if set, makes the entries keep the store's lineage. It returns a new random number other than 0. The caller must
	// then use Builder.Stamp. BeginGeneration makes the first write of a client begin a generation.
	NewGeneration   func() uint64
	BeginGeneration bool
}

func (env *Env) caller(request int) *Caller {
	if request >= len(env.Callers) {
		return nil
	}
	return env.Callers[request]
}

func (env *Env) ended() error {
	if env.Ended == nil {
		return nil
	}
	return env.Ended()
}

// Result is the response or error of one request. The response may be incomplete: the fields Fills and Reads list the parts that
// Result.Finish must still add.
type Result struct {
	Response any
	Fills    []Fill
	Reads    []Read
	Err      error
	// Entries is the number of entries that the request has added to the batch.
	Entries int
}

// Evaluate runs a batch of requests on an index, in order. Each request sees the changes of the earlier ones. Evaluate returns a
// builder with the changes, and a result for each request. A refused request has no effect.
//
// Evaluate accepts two groups of requests:
//   - From etcdserverpb: PutRequest, DeleteRangeRequest, TxnRequest, CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest,
//     AlarmRequest, and the changes of users and roles. A lease's id must already be chosen, and passwords must already be hashed.
//   - Internal requests: *Checkpoint, *Expire, *Renew, *Barrier, *Bump, *Skip, *Identity, *Quota, *EnableAuth, *DisableAuth,
//     *FirstRoot, *WantedSize, *Resize, *Rest, *Waive, *Inventory, *Home, *SwapTrust, *Mirror and the membership requests.
//
// Requests must have passed the checks of package etcdv3, and must not be modified afterwards.
func Evaluate(ix *Index, env Env, requests []any) (*Builder, []Result) {
	results := make([]Result, len(requests))
	var failed map[int]error
again:
	b := ix.Edit(true)
	b.entries = make([]drivers.Entry, 0, len(requests)) // most requests write one entry
	b.keepLineage(&env)
	for i, r := range requests {
		if err := failed[i]; err != nil {
			results[i] = Result{Err: err}
			continue
		}
		ev, before := evaluator{b: b, env: env, begin: b.ix.Rev, caller: env.caller(i), request: i}, len(b.entries)
		hadAuth := b.ix.AuthEnabled()
		resp, err := ev.evaluate(r)
		if err != nil && len(b.entries) > before {
			// The request failed after making changes, for example on an unreadable value. Restart the batch without this request.
			if failed == nil {
				failed = make(map[int]error)
			}
			failed[i] = err
			goto again
		}
		if b.ix.Rev == ev.begin {
			b.countSettings(b.entries[before:], hadAuth)
		}
		if len(b.entries) > before {
			b.logAdoption()
		}
		results[i] = Result{Response: resp, Fills: ev.fills, Reads: ev.reads, Err: err, Entries: len(b.entries) - before}
	}
	return b, results
}

// ReadTxn evaluates a read-only transaction.
func ReadTxn(ix *Index, env Env, r *pb.TxnRequest) Result {
	b := &Builder{ix: *ix}
	ev := evaluator{b: b, env: env, begin: ix.Rev, caller: env.caller(0)}
	resp, err := ev.txn(r)
	return Result{Response: resp, Fills: ev.fills, Reads: ev.reads, Err: err}
}

// evaluator evaluates one request.
type evaluator struct {
	b      *Builder
	env    Env
	caller *Caller
	begin  int64 // the revision before the request
	sub    int32 // the number of changes that the request has made so far
	fills  []Fill
	reads  []Read
	// request is the number of the request in its batch.
	request int
	// effort counts the keys that the transaction has visited so far.
	effort effort
	// prefetched holds values that were read ahead, by position.
	prefetched map[int64][]byte
}

func (ev *evaluator) evaluate(request any) (any, error) {
	if ev.b.ix.standby.Active() && !standbyTakes(request) {
		return nil, ErrStandby
	}
	if ev.corrupt() || ev.b.ix.Fenced() {
		switch request.(type) {
		case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.TxnRequest, *pb.CompactionRequest,
			*pb.LeaseGrantRequest, *pb.LeaseRevokeRequest, *Expire:
			return nil, ErrCorrupt
		}
	}
	switch r := request.(type) {
	case *pb.PutRequest:
		return ev.putRequest(r)
	case *pb.TxnRequest:
		return ev.txn(r)
	}
	if err := ev.permit(request); err != nil {
		return nil, err
	}
	switch r := request.(type) {
	case *pb.DeleteRangeRequest:
		return ev.deleteRange(r), nil
	case *pb.CompactionRequest:
		return ev.compact(r)
	case *pb.LeaseGrantRequest:
		return ev.grant(r)
	case *pb.LeaseRevokeRequest:
		return ev.revoke(r.ID, LeaseRevoked)
	case *Expire:
		// An outdated expiry (see Expire) gets ErrLeaseNotFound even if the lease exists. This tells the lessor that there is nothing to
		// revoke. The lessor would log any other error as a failure, and retry.
		if l := ev.b.ix.Lease(r.ID); l == nil || l.position != r.Entry || r.Term != ev.env.Term {
			return nil, ErrLeaseNotFound
		}
		return ev.revoke(r.ID, LeaseExpired)
	case *Renew:
		return ev.renew(r)
	case *pb.AlarmRequest:
		return ev.alarm(r)
	case *Checkpoint:
		return ev.checkpoint(r)
	case *Bump:
		if ev.b.ix.standby.Active() {
			ev.b.bumpStandby(r.By)
			return nil, nil
		}
		return nil, ev.bump(r)
	case *Home:
		return nil, ev.moveHome(r)
	case *Skip:
		return nil, ev.skip(r)
	case *Mirror:
		return nil, ev.mirror(r)
	case *Identity:
		return ev.identify(r), nil
	case *WantedSize:
		ev.firstSize(r)
		return nil, nil
	case *Resize:
		ev.resize(r)
		return nil, nil
	case *Rest:
		ev.rest(r)
		return nil, nil
	case *Inventory:
		ev.b.writeInventory(r)
		return nil, nil
	case *SwapTrust:
		return ev.b.swapTrust(r), nil
	case *Waive:
		ev.b.waive(r)
		return nil, nil
	case *Quota:
		return ev.setQuota(r)
	case *Barrier:
		ev.b.writeBarrier(r.Room)
		return nil, nil
	}
	return ev.members(request)
}

func (ev *evaluator) corrupt() bool {
	if ev.env.Corrupt != nil {
		return ev.env.Corrupt(&ev.b.ix)
	}
	return ev.b.ix.Alarmed(int32(pb.AlarmType_CORRUPT))
}

func (ev *evaluator) full() bool { return ev.b.ix.Alarmed(int32(pb.AlarmType_NOSPACE)) }

// main is the revision that the request's changes carry.
func (ev *evaluator) main() int64 { return ev.begin + 1 }

func (ev *evaluator) header() *pb.ResponseHeader {
	return &pb.ResponseHeader{Revision: ev.b.ix.Rev}
}

// values reads values by position, including values of this batch that are not in the log yet.
func (ev *evaluator) values(positions []int64) ([][]byte, error) {
	out := make([][]byte, len(positions))
	var logged, index []int64
	for i, pos := range positions {
		if at := pos - ev.b.ix.End.Position - 1; at >= 0 {
			out[i] = ev.b.entries[at].Value
			continue
		}
		if v, ok := ev.prefetched[pos]; ok {
			out[i] = v
			continue
		}
		logged, index = append(logged, pos), append(index, int64(i))
	}
	if len(logged) == 0 {
		return out, nil
	}
	got, err := ev.env.Values(logged)
	for i, v := range got {
		out[index[i]] = v
	}
	return out, err
}

// fill sets the missing values of a response, if this batch wrote those values. The other values are in the log, so fill leaves them for
// Result.Finish to read.
func (ev *evaluator) fill(fills []Fill) {
	for _, f := range fills {
		if at := f.Position - ev.b.ix.End.Position - 1; at >= 0 {
			f.KV.Value = ev.b.entries[at].Value
			continue
		}
		ev.fills = append(ev.fills, f)
	}
}

func (ev *evaluator) prevKV(key string, v *Version) *mvccpb.KeyValue {
	kv := new(mvccpb.KeyValue)
	fillKeyValue(kv, key, v)
	if v.Size > 0 {
		ev.fill([]Fill{{kv, v.Position, int64(v.Size)}})
	}
	return kv
}

func (ev *evaluator) putRequest(r *pb.PutRequest) (*pb.PutResponse, error) {
	if ev.full() {
		return nil, ErrNoSpace
	}
	if err := ev.permit(r); err != nil {
		return nil, err
	}
	if err := ev.checkPut(r); err != nil {
		return nil, err
	}
	if err := ev.checkQuotas([]write{{put: r}}); err != nil {
		return nil, err
	}
	return ev.put(r)
}

func (ev *evaluator) checkPut(r *pb.PutRequest) error {
	if r.Lease != 0 && ev.b.ix.Lease(r.Lease) == nil {
		return ErrLeaseNotFound
	}
	if (r.IgnoreValue || r.IgnoreLease) && ev.b.ix.Get(string(r.Key), ev.b.ix.Rev) == nil {
		return ErrKeyNotFound
	}
	return nil
}

// put applies a put that has passed checkPut.
func (ev *evaluator) put(r *pb.PutRequest) (*pb.PutResponse, error) {
	key := string(r.Key)
	prev := ev.b.ix.Get(key, ev.b.ix.Rev)
	value, lease := r.Value, r.Lease
	if r.IgnoreLease {
		lease = prev.Lease
	}
	if r.IgnoreValue {
		got, err := ev.values([]int64{prev.Position})
		if err != nil {
			return nil, err
		}
		value = got[0]
	}
	resp := &pb.PutResponse{}
	if r.PrevKv && prev != nil {
		resp.PrevKv = ev.prevKV(key, prev)
	}
	v := Version{Main: ev.main(), Sub: ev.sub, Size: int32(len(value)), Create: ev.main(), Count: 1, Lease: lease}
	if prev != nil {
		v.Create, v.Count = prev.Create, prev.Count+1
	}
	ev.b.beforeClientWrite()
	kind, meta := ev.signPut(appendPut(make([]byte, 0, len(key)+24), key, &v))
	v.Position = ev.b.emit(kind, meta, value)
	ev.b.applyPut(key, v, value)
	ev.sub++
	resp.Header = ev.header()
	return resp, nil
}

func (ev *evaluator) deleteRange(r *pb.DeleteRangeRequest) *pb.DeleteRangeResponse {
	resp := &pb.DeleteRangeResponse{}
	var keys []string
	if len(r.RangeEnd) > 0 { // growing step by step would leave four times the slice as garbage
		keys = make([]string, 0, ev.b.ix.Count(NewRange(r.Key, r.RangeEnd), ev.b.ix.Rev))
	}
	for k, v := range ev.b.ix.Scan(NewRange(r.Key, r.RangeEnd), ev.b.ix.Rev) {
		keys = append(keys, k)
		if r.PrevKv {
			resp.PrevKvs = append(resp.PrevKvs, ev.prevKV(k, v))
		}
	}
	ev.deleteKeys(keys, Cause{Reason: deletedByRequest})
	resp.Deleted = int64(len(keys))
	resp.Header = ev.header()
	return resp
}

// deleteKeys deletes live keys, given in ascending order.
func (ev *evaluator) deleteKeys(keys []string, cause Cause) {
	switch {
	case len(keys) == 0:
	case cause.Reason == LeaseExpired:
		ev.b.beforeOwnRevision(ev.main())
	default:
		ev.b.beforeClientWrite()
	}
	ev.b.events = slices.Grow(ev.b.events, len(keys))
	for len(keys) > 0 {
		meta, n := appendDelete(nil, ev.main(), ev.sub, keys)
		kind, meta := withUser(ev.user(), KindDelete, appendOrigin(meta, cause, ev.certificateName()))
		pos := ev.b.emit(kind, meta, nil)
		for _, k := range keys[:n] {
			ev.b.applyDelete(k, Version{Main: ev.main(), Sub: ev.sub, Position: pos})
			ev.sub++
		}
		keys = keys[n:]
	}
}

func (ev *evaluator) compact(r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	switch {
	case r.Revision <= ev.b.ix.Compact:
		return nil, ErrCompacted
	case r.Revision > ev.b.ix.Rev:
		return nil, ErrFutureRev
	}
	pos := ev.b.emit(KindCompaction, appendInts(nil, r.Revision), nil)
	ev.b.applyCompaction(r.Revision, pos)
	return &pb.CompactionResponse{Header: ev.header()}, nil
}

func (ev *evaluator) grant(r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	switch {
	case ev.full():
		return nil, ErrNoSpace
	case r.ID == 0:
		return nil, ErrLeaseNotFound
	case r.TTL > MaxLeaseTTL:
		return nil, ErrLeaseTTLTooLong
	case ev.b.ix.Lease(r.ID) != nil:
		return nil, ErrLeaseExists
	}
	l := Lease{ID: r.ID, TTL: max(r.TTL, ev.env.MinLeaseTTL)}
	ev.writeLease(l)
	return &pb.LeaseGrantResponse{Header: ev.header(), ID: l.ID, TTL: l.TTL}, nil
}

func (ev *evaluator) writeLease(l Lease) {
	l.position = ev.b.emit(KindLease, appendInts(nil, l.ID, l.TTL, l.Remaining), nil)
	ev.b.applyLease(l)
}

func (ev *evaluator) revoke(id int64, reason Reason) (*pb.LeaseRevokeResponse, error) {
	l := ev.b.ix.Lease(id)
	if l == nil {
		return nil, ErrLeaseNotFound
	}
	ev.deleteKeys(slices.AppendSeq(make([]string, 0, l.KeyCount()), l.Keys()), Cause{reason, id})
	pos := ev.b.emit(KindLeaseRevoked, appendInts(nil, id), nil)
	ev.b.applyRevoked(id, pos)
	return &pb.LeaseRevokeResponse{Header: ev.header()}, nil
}

func (ev *evaluator) renew(r *Renew) (int64, error) {
	l := ev.b.ix.Lease(r.ID)
	if l == nil {
		return 0, ErrLeaseNotFound
	}
	ev.writeLease(Lease{ID: l.ID, TTL: l.TTL})
	return l.TTL, nil
}

func (ev *evaluator) checkpoint(r *Checkpoint) (any, error) {
	if r.Term != ev.env.Term {
		return nil, nil
	}
	for _, c := range r.Leases {
		if l := ev.b.ix.Lease(c.ID); l != nil && l.Remaining != c.Remaining && (c.Grant == 0 || c.Grant == l.Grant) && (c.Entry == 0 || c.Entry == l.position) {
			ev.writeLease(Lease{ID: c.ID, TTL: l.TTL, Remaining: c.Remaining})
		}
	}
	return nil, nil
}

func (ev *evaluator) alarm(r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	resp := &pb.AlarmResponse{}
	member := func(a Alarm) *pb.AlarmMember {
		return &pb.AlarmMember{MemberID: a.Member, Alarm: pb.AlarmType(a.Type)}
	}
	a := Alarm{Member: r.MemberID, Type: int32(r.Alarm)}
	raised := ev.b.ix.findAlarm(a) >= 0
	switch r.Action {
	case pb.AlarmRequest_GET:
		for _, old := range ev.b.ix.alarms {
			if r.Alarm == pb.AlarmType_NONE || int32(r.Alarm) == old.Type {
				resp.Alarms = append(resp.Alarms, member(old))
			}
		}
	case pb.AlarmRequest_ACTIVATE, pb.AlarmRequest_DEACTIVATE:
		if r.Alarm == pb.AlarmType_NONE {
			break
		}
		on := r.Action == pb.AlarmRequest_ACTIVATE
		if on || raised {
			resp.Alarms = append(resp.Alarms, member(a))
		}
		if on != raised {
			a.position = ev.b.emit(KindAlarm, appendInts(nil, int64(a.Member), int64(a.Type), flag(on)), nil)
			ev.b.applyAlarm(a, on)
		}
	}
	resp.Header = ev.header()
	return resp, nil
}

func flag(on bool) int64 {
	if on {
		return 1
	}
	return 0
}

// Weigh calls visit for each key of r that the index has, in order, until visit returns false. live is the key's current version, or
// nil if the key is deleted. old is the number of its other versions, deletions included. oldBytes is their size: keys plus values.
func (ix *Index) Weigh(r Range, visit func(key string, live *Version, old, oldBytes int64) bool) {
	batch := make([]weighed, 0, 2*maxItems)
	for key, rec := range ix.keys.all(r) {
		if batch = append(batch, weighed{key, rec}); len(batch) == cap(batch) {
			if !weighBatch(batch, visit) {
				return
			}
			batch = batch[:0]
		}
	}
	weighBatch(batch, visit)
}

type weighed struct {
	key string
	record
}

func weighBatch(batch []weighed, visit func(key string, live *Version, old, oldBytes int64) bool) bool {
	// Versions are scattered in memory. A tight loop over them lets the processor wait for many at a time.
	touched := 0
	for _, w := range batch {
		if touched += int(w.Size); w.older != nil {
			touched += int(w.older.Size)
		}
	}
	runtime.KeepAlive(touched)
	for _, w := range batch {
		live, old, values := w.Version, int64(0), int64(0)
		if w.Tombstone() {
			live, old = nil, 1
		}
		for p := w.older; p != nil; p = p.prev {
			old, values = old+1, values+int64(p.Size)
		}
		if !visit(w.key, live, old, old*int64(len(w.key))+values) {
			return false
		}
	}
	return true
}
