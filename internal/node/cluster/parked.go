package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/internal/storage/datadir"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has a server with --peers that has data, and must neither serve them nor give them up: a superseded member, or a server
// with the volume of another. It is "parked". It opens no log, tells the peers why, and waits for the operator.

// giveWay stops this member, because another history serves. The next Open decides about its data: only then has it stopped writing.
func (m *manager) giveWay(note *peerspb.Supersession, own *peerspb.State) {
	note.Version = notesVersion
	note.Own = own
	if err := writeNote(datadir.Superseded.In(m.flags.DataDir), note); err != nil {
		m.end(fmt.Errorf("%s, so this member must not serve: %w", note.Why, err))
		return
	}
	m.end(&Restart{why: note.Why})
}

// checkSuperseded returns a Restart if this member has given way, unless the operator has ordered it to recover.
func (m *manager) checkSuperseded(ctx context.Context, o raft.Options) error {
	note := new(peerspb.Supersession)
	switch err := readNote(datadir.Superseded.In(m.flags.DataDir), note); {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		note.Why = fmt.Sprintf("this member has given way to another history (%v)", err)
	}
	if m.recovering {
		m.revived = note
		return nil
	}
	o.Database.ReadOnly = true
	o.Logger = slog.New(slog.DiscardHandler)
	log, err := raft.Open(ctx, o)
	if err != nil {
		return err
	}
	f := note.Split
	end := log.Split()
	id, _ := log.Identity()
	wrote := f == nil || log.WroteAfter(raft.Split{Term: f.Term, Index: f.Index, Commit: f.Commit}, isClientData)
	if err := log.Close(); err != nil {
		return err
	}
	if !wrote {
		m.logger.Info("this member has no writes that the other history lacks")
		return m.markRemoved()
	}
	own := cmp.Or(note.Own, new(peerspb.State))
	own.Phase = peerspb.State_SUPERSEDED
	own.Name = m.flags.Name
	own.PeerUrls = m.ownURLs
	own.Leader = 0
	own.Backup = nil
	own.Cluster = id.Cluster
	own.Member = id.Member
	own.LastTerm = end.Term
	own.LastIndex = end.Index
	return park(own, condition.Condition{
		Name: condition.Superseded,
		Text: note.Why + "; this member may have writes that the other history lacks, so it keeps its data and does not serve",
		Remedy: fmt.Sprintf("To give those writes up and join, run keelson member accept %s on this server. To go on with its data instead, "+
			"stop the servers of the other history, move their data away, and run keelson member recover --accept-loss %[1]s on this server", dataDirFlag(m.flags.DataDir)),
	})
}

// dataDirFlag returns the flag that leads an order to this member, for a shell.
func dataDirFlag(dataDir string) string {
	dir, _ := filepath.Abs(dataDir)
	return condition.Command("--data-dir=" + cmp.Or(dir, dataDir))
}

// isClientData reports whether an entry changes keys, users, roles or quotas. The other entries also appear in a cluster without clients.
func isClientData(e drivers.Entry) bool {
	return !slices.Contains([]uint8{
		mvcc.KindBarrier, mvcc.KindMember, mvcc.KindJoined, mvcc.KindCompaction, mvcc.KindAlarm, mvcc.KindLease, mvcc.KindLeaseRevoked,
	}, e.Kind)
}

func park(state *peerspb.State, why condition.Condition) *Restart {
	return &Restart{why: why.Text, parked: &parked{state: state, why: why}}
}

type parked struct {
	peerspb.UnimplementedPeersServer
	state *peerspb.State
	why   condition.Condition
}

// Hello implements peerspb.PeersServer.
func (p *parked) Hello(context.Context, *peerspb.HelloRequest) (*peerspb.State, error) {
	return p.state, nil
}

// NeedsOperator reports whether the server must call AwaitOperator before it begins again. It accepts a nil Restart.
func (r *Restart) NeedsOperator() bool { return r != nil && r.parked != nil }

// AwaitOperator waits for the operator, and passes the reason to the callback. If it returns nil, the server is former, or must recover.
func (r *Restart) AwaitOperator(ctx context.Context, o Options, waits func(reason string)) error {
	p := r.parked
	refuse := func(any, grpc.ServerStream) error {
		return status.Errorf(codes.Unavailable, "%s does not serve: %s", o.Flags.Name, p.why.Text)
	}
	var closePort func()
	err := datastore.AwaitUnused(ctx, o.Logger, "a peer URL's address", func() (err error) {
		closePort, err = servePeerPort(ctx, o, refuse, func(g *grpc.Server) { peerspb.RegisterPeersServer(g, p) })
		return err
	})
	if err != nil {
		return err
	}
	defer closePort()
	datadir.VoidOrders(o.Flags.DataDir)
	defer o.Conditions.Clear(p.why.Name)
	waits(p.why.Error())
	for {
		o.Conditions.Set(p.why)
		switch order, preview := datadir.TakeOrder(o.Flags.DataDir).Previewed(); {
		case preview:
			answerPreview(o, fmt.Sprintf("this server has revision %d: %s", p.state.GetRevision(), p.why.Text), p.mayObey(ctx, o, order))
		case order != datadir.NoOrder:
			refusal := p.handleOrder(ctx, o, order)
			if err := datadir.AnswerOrder(o.Flags.DataDir, refusal); err != nil {
				o.Logger.Error("the order cannot be answered", "error", err)
			}
			if refusal == nil {
				waits("the server is starting")
				return nil
			}
			o.Logger.Warn("the order is refused", "reason", refusal.Error())
		}
		if !wait.Sleep(ctx, idleInterval) {
			return ctx.Err()
		}
	}
}

// handleOrder leaves the note that the next start acts on, or returns the refusal (H6).
func (p *parked) handleOrder(ctx context.Context, o Options, order datadir.Order) error {
	if err := p.mayObey(ctx, o, order); err != nil {
		return err
	}
	if order == datadir.Accept {
		o.Logger.Warn("the operator has accepted the loss of this member's writes", "revision", p.state.Revision)
		return o.Flags.NoteRemoval()
	}
	o.Logger.Warn("the operator has ordered this member to recover the cluster, and gives up the other history")
	return noteRecovery(o.Flags.Dirs)
}

func answerPreview(o Options, state string, refusal error) {
	if err := datadir.AnswerPreview(o.Flags.DataDir, state, refusal); err != nil {
		o.Logger.Error("the preview cannot be answered", "error", err)
	}
}

// mayObey returns the refusal of an order, or nil. It changes nothing.
func (p *parked) mayObey(ctx context.Context, o Options, order datadir.Order) error {
	if p.why.Name != condition.Superseded {
		return p.why
	}
	all := o.Peers
	if all.Rank(o.Flags.Name) < 0 {
		all = append(slices.Clone(all), selfmanage.Peer{Name: o.Flags.Name, URL: o.ownURLs()[0]})
	}
	survey := surveyor{o.Dialing, new(peerspb.HelloRequest)}.ask(ctx, all, p.state)
	if order == datadir.Accept {
		if led, err := survey.Led(); led == nil {
			return cmp.Or(err, fmt.Errorf("no peer has a leader, so this server keeps its data: %v. "+
				"If a server has just started or recovered, try again in a few seconds. "+
				"Otherwise start the servers of the history that you keep, or run keelson member recover --accept-loss on one of them", survey))
		}
		return nil
	}
	if err := survey.MayRevive(p.state); err != nil {
		return err
	}
	if order != datadir.RecoverWithLoss {
		return errors.New("another history has gone on without this member, and its writes would be lost. To accept that, give --accept-loss")
	}
	return nil
}
