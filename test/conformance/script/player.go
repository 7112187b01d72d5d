package script

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// Server is the target of a script. It must start empty and have no other clients.
type Server interface {
	// Conn returns a connection that survives Restart and has no limit on the response size.
	Conn() *grpc.ClientConn
	// Restart stops the server and starts it again on the same data. If kill is true, the server stops as in a crash.
	// Restart returns when the server is ready.
	Restart(ctx context.Context, kill bool) error
}

// requestTimeout is the time limit for all requests of one command. The limit for waiting on a watch stream is settleTimeout.
const requestTimeout = 10 * time.Second

// Player plays commands on one server.
type Player struct {
	server Server
	kv     pb.KVClient
	lease  pb.LeaseClient

	revision          int64 // the highest revision seen in a response header
	compacted         int64 // the revision of this player's latest compaction
	everCompacted     map[int64]bool
	clusterID         uint64
	memberID          uint64
	leaseByName       map[string]int64
	leaseNames        map[int64]string
	watch             watchState
	fragmentSizeLimit int
	user              string            // the user of the current command; "" is anonymous
	tokens            map[string]string // by user
}

// Open prepares a player on an empty server.
func Open(ctx context.Context, server Server) (*Player, error) {
	conn := server.Conn()
	p := &Player{
		server: server, kv: pb.NewKVClient(conn), lease: pb.NewLeaseClient(conn),
		compacted: -1, everCompacted: map[int64]bool{},
		leaseByName: map[string]int64{}, leaseNames: map[int64]string{}, tokens: map[string]string{},
		fragmentSizeLimit: 2 << 20, // etcd's default request limit (1.5 MiB) plus 512 KiB
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := p.watch.open(p, 0); err != nil {
		return nil, err
	}
	resp, err := p.kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err != nil {
		p.Close()
		return nil, fmt.Errorf("script: first request: %w", err)
	}
	if resp.Header == nil || resp.Header.Revision != 1 || resp.Count != 0 {
		p.Close()
		return nil, fmt.Errorf("script: the server is not empty: %v", resp)
	}
	p.topHeader(resp.Header)
	return p, nil
}

// Close ends the player's streams. It does not close the server.
func (p *Player) Close() { p.watch.closeAll() }

// command plays one kind of command. w holds the arguments.
type command func(ctx context.Context, w *words, body []string) (string, error)

func (p *Player) command(name string) command {
	switch name {
	case "range", "rangestream", "put", "del", "txn", "compact":
		return p.kvCommand(name)
	case "grant", "revoke", "keepalive", "ttl", "leases":
		return p.leaseCommand(name)
	case "watch", "cancel", "cancelid", "closestream", "events", "progress", "notified", "fragments", "await":
		return p.watchCommand(name)
	case "call":
		return p.call
	case "login":
		return p.login
	case "hashkv":
		return p.hashKV
	case "history":
		return p.history
	case "snapshot":
		return p.snapshot
	case "restart", "kill":
		return func(ctx context.Context, w *words, _ []string) (string, error) {
			return p.restart(ctx, w, name == "kill")
		}
	}
	return nil
}

// exiter is a server that can report that it has exited.
type exiter interface{ Exited() <-chan struct{} }

func (p *Player) serverGone() bool {
	e, ok := p.server.(exiter)
	if !ok {
		return false
	}
	select {
	case <-e.Exited():
		return true
	default:
		return false
	}
}

// Do plays a command and returns the server's answer. The command is a single line, except for txn.
// Do returns an error if the command is invalid. An error from the server is returned as part of the answer.
func (p *Player) Do(ctx context.Context, text string) (string, error) {
	lines := strings.Split(strings.TrimRight(text, "\n"), "\n")
	p.user = ""
	if rest, ok := strings.CutPrefix(lines[0], "as "); ok {
		p.user, lines[0], _ = strings.Cut(rest, " ")
	}
	name, rest, _ := strings.Cut(lines[0], " ")
	do := p.command(name)
	if do == nil {
		return "", syntaxErrorf("no command %q", name)
	}
	if len(lines) > 1 && name != "txn" {
		return "", syntaxErrorf("%s takes one line", name)
	}
	w, err := p.parseWords(rest)
	if err != nil {
		return "", err
	}
	if p.serverGone() {
		return "BREACH: the server has exited\n", nil
	}
	ctx, cancel := context.WithTimeout(p.withToken(ctx, p.user), requestTimeout)
	defer cancel()
	return do(ctx, w, lines[1:])
}

func (p *Player) kvCommand(name string) command {
	return func(ctx context.Context, w *words, body []string) (string, error) {
		switch name {
		case "range":
			return send(p, w, w.rangeRequest(), p.kv.Range, ctx)
		case "rangestream":
			return p.rangeStream(ctx, w)
		case "put":
			return send(p, w, w.putRequest(), p.kv.Put, ctx)
		case "del":
			return send(p, w, w.deleteRequest(), p.kv.DeleteRange, ctx)
		case "compact":
			return p.compact(ctx, w)
		}
		r, err := p.txnRequest(body)
		if err != nil {
			return "", err
		}
		return send(p, w, r, p.kv.Txn, ctx)
	}
}

// send checks that all arguments were used, sends the request and formats the answer.
func send[Req any, Resp proto.Message](p *Player, w *words, r Req,
	rpc func(context.Context, Req, ...grpc.CallOption) (Resp, error), ctx context.Context,
) (string, error) {
	if err := w.done(); err != nil {
		return "", err
	}
	resp, err := rpc(ctx, r)
	return p.answer(resp, err), nil
}

// compact lets all watches catch up, then compacts. Without the wait, timing would decide which watches the compaction cancels.
func (p *Player) compact(ctx context.Context, w *words) (string, error) {
	r := &pb.CompactionRequest{Revision: w.nextNumber("revision"), Physical: w.flag("physical")}
	if err := w.done(); err != nil {
		return "", err
	}
	late := p.watch.catchUp(ctx, p)
	resp, err := p.kv.Compact(ctx, r)
	if err == nil {
		p.compacted = max(p.compacted, r.Revision)
		p.everCompacted[r.Revision] = true
	}
	return late + p.answer(resp, err), nil
}

// rangeStream calls RangeStream and merges the chunks of the response. It checks them against the rules in etcd's API documentation.
func (p *Player) rangeStream(ctx context.Context, w *words) (string, error) {
	r := w.rangeRequest()
	if err := w.done(); err != nil {
		return "", err
	}
	stream, err := p.kv.RangeStream(ctx, r)
	if err != nil {
		return errorText(err), nil
	}
	merged, breaches, ended := &pb.RangeResponse{}, "", false
	for {
		chunk, err := stream.Recv()
		if err == io.EOF {
			break
		}
		if err != nil {
			return errorText(err), nil
		}
		part := chunk.RangeResponse
		if ended {
			breaches += "BREACH: a chunk after the final one\n"
		}
		ended = part.GetHeader() != nil
		if !ended && (part.GetMore() || part.GetCount() != 0) {
			breaches += "BREACH: more or count before the final chunk\n"
		}
		proto.Merge(merged, part)
	}
	if !ended {
		breaches += "BREACH: the stream ended without a final chunk\n"
	}
	return breaches + p.answer(merged, nil), nil
}

func (p *Player) leaseCommand(name string) command {
	return func(ctx context.Context, w *words, _ []string) (string, error) {
		switch name {
		case "grant":
			return p.grant(ctx, w)
		case "revoke":
			return send(p, w, &pb.LeaseRevokeRequest{ID: w.nextNumber("lease id")}, p.lease.LeaseRevoke, ctx)
		case "ttl":
			r := &pb.LeaseTimeToLiveRequest{ID: w.nextNumber("lease id"), Keys: w.flag("keys")}
			return send(p, w, r, p.lease.LeaseTimeToLive, ctx)
		case "leases":
			return send(p, w, &pb.LeaseLeasesRequest{}, p.lease.LeaseLeases, ctx)
		}
		return p.keepAlive(ctx, w)
	}
}

func (p *Player) grant(ctx context.Context, w *words) (string, error) {
	r := &pb.LeaseGrantRequest{TTL: w.nextNumber("TTL"), ID: w.number("id")}
	name := w.text("as")
	if err := w.done(); err != nil {
		return "", err
	}
	resp, err := p.lease.LeaseGrant(ctx, r)
	if err == nil && r.ID == 0 {
		if name == "" {
			name = fmt.Sprintf("lease%d", len(p.leaseNames)+1)
		}
		p.leaseByName[name], p.leaseNames[resp.ID] = resp.ID, name
		if resp.ID <= 0 {
			return fmt.Sprintf("BREACH: the server chose lease id %d\n", resp.ID), nil
		}
	}
	return p.answer(resp, err), nil
}

func (p *Player) keepAlive(ctx context.Context, w *words) (string, error) {
	r := &pb.LeaseKeepAliveRequest{ID: w.nextNumber("lease id")}
	if err := w.done(); err != nil {
		return "", err
	}
	stream, err := p.lease.LeaseKeepAlive(ctx)
	if err == nil {
		err = stream.Send(r)
	}
	if err != nil {
		return errorText(err), nil
	}
	resp, err := stream.Recv()
	if err != nil {
		return errorText(err), nil
	}
	out := p.answer(resp, nil)
	if err := stream.CloseSend(); err != nil {
		return out + errorText(err), nil
	}
	if _, err := stream.Recv(); err != io.EOF {
		out += fmt.Sprintf("BREACH: after the last keepalive: %v\n", err)
	}
	return out, nil
}

// restart stops or kills the server and starts it again. It closes all watches first, because their streams would break.
func (p *Player) restart(ctx context.Context, w *words, kill bool) (string, error) {
	if err := w.done(); err != nil {
		return "", err
	}
	late := p.watch.settle(ctx, p)
	seen := p.watch.lastRevision()
	p.watch.closeAll()
	// Drop the deadline of ctx, because a server may need more than requestTimeout to start.
	if err := p.server.Restart(context.WithoutCancel(ctx), kill); err != nil {
		return "", fmt.Errorf("script: restart: %w", err)
	}
	fresh, cancel := context.WithTimeout(context.WithoutCancel(ctx), requestTimeout)
	defer cancel()
	resp, err := p.kv.Range(fresh, &pb.RangeRequest{Key: []byte{0}, CountOnly: true})
	if err == nil {
		err = p.watch.open(p, seen+1)
	}
	if err != nil {
		return late + errorText(err), nil
	}
	return late + p.answer(&pb.RangeResponse{Header: resp.Header}, nil), nil
}

func (p *Player) snapshot(ctx context.Context, w *words, _ []string) (string, error) {
	if err := w.done(); err != nil {
		return "", err
	}
	stream, err := pb.NewMaintenanceClient(p.server.Conn()).Snapshot(ctx, &pb.SnapshotRequest{})
	if err != nil {
		return errorText(err), nil
	}
	var size, chunks, last uint64
	for {
		resp, err := stream.Recv()
		if err == io.EOF {
			break
		}
		if err != nil {
			return errorText(err), nil
		}
		size += uint64(len(resp.Blob))
		last = resp.RemainingBytes
		chunks++
	}
	return fmt.Sprintf("bytes=%t chunks=%t remaining_bytes=%d\n", size > 0, chunks > 0, last), nil
}

func (p *Player) hashKV(ctx context.Context, w *words, _ []string) (string, error) {
	r := &pb.HashKVRequest{}
	if len(w.pos) > 0 {
		r.Revision = w.nextNumber("revision")
	}
	taken := w.flag("taken")
	if err := w.done(); err == nil && p.everCompacted[r.Revision] && !taken {
		return "nobody knows: etcd may answer with the hash that it took when it compacted this revision\n", nil
	}
	return send(p, w, r, pb.NewMaintenanceClient(p.server.Conn()).HashKV, ctx)
}
