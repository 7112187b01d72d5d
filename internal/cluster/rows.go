package cluster

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// This file moves rows between members: all of them for a copy, and single ones to heal damage. A row keeps its checksums on the way.

// Copy implements peer.Service. When Copy returns, gRPC closes the stream, and any blocked send ends.
func (s service) Copy(ctx context.Context, send func(*peerpb.CopyChunk) error) (err error) {
	ended := s.counted.Peer(peer.From(ctx)).Sending()
	defer func() { ended(err) }()
	s.logger.Info("sending a copy of the database to a member", "member", fmt.Sprintf("%x", peer.From(ctx)))
	var sent uint64
	err = s.log.ServeCopy(ctx, peer.From(ctx), func(p raft.Part) error {
		switch {
		case p.Header != nil:
			return send(&peerpb.CopyChunk{Chunk: &peerpb.CopyChunk_Header{Header: &peerpb.CopyHeader{
				EndPosition: p.Header.End.Position, EndBatch: p.Header.End.Batch[:], Scrubbed: p.Header.Scrubbed, Mark: p.Header.Mark[:],
			}}})
		case p.Last:
			return send(&peerpb.CopyChunk{Chunk: &peerpb.CopyChunk_End{End: &peerpb.CopyEnd{Rows: &sent}}})
		}
		sent += uint64(len(p.Rows))
		return send(&peerpb.CopyChunk{Chunk: &peerpb.CopyChunk_Rows{Rows: encodeRows(p.Rows)}})
	})
	if err != nil && ctx.Err() == nil {
		s.logger.Warn("copying the database was interrupted", "member", fmt.Sprintf("%x", peer.From(ctx)), "data-dir", s.flags.DataDir, "error", err)
		return status.Error(codes.Aborted, err.Error())
	}
	return err
}

// copier extends peer.Network with a method that fetches a copy of another member's database.
type copier struct {
	*peer.Network
	counted *metrics.Metrics
}

// Copy implements raft.Network. It calls service.Copy on another member, and passes each part of that member's database to the callback.
func (c copier) Copy(ctx context.Context, from uint64, receive func(raft.Part) error) (err error) {
	ended := c.counted.Peer(from).Receiving()
	defer func() { ended(err) }()
	conn, err := c.Conn(from)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := peerpb.NewPeerClient(conn).Copy(ctx, &peerpb.CopyRequest{TakesDamaged: true})
	if err != nil {
		return err
	}
	for received := uint64(0); ; {
		chunk, err := stream.Recv()
		if err != nil {
			return err
		}
		part, err := partOf(chunk)
		if err != nil {
			return err
		}
		// The checksums cannot show that a whole row is missing below the scrub mark.
		received += uint64(len(part.Rows))
		if end := chunk.GetEnd(); end != nil && end.GetRows() != received {
			return fmt.Errorf("the copy was damaged on its way: %d rows were sent, and %d have arrived", end.GetRows(), received)
		}
		if err := receive(part); err != nil || part.Last {
			return err
		}
	}
}

var errCopy = errors.New("a copy of the database comes in a form that is not known")

func partOf(chunk *peerpb.CopyChunk) (raft.Part, error) {
	switch c := chunk.GetChunk().(type) {
	case *peerpb.CopyChunk_Header:
		s := &raft.CopyHeader{End: drivers.End{Position: c.Header.GetEndPosition()}, Scrubbed: c.Header.GetScrubbed()}
		if copy(s.End.Batch[:], c.Header.GetEndBatch()) < len(s.End.Batch) || copy(s.Mark[:], c.Header.GetMark()) < len(s.Mark) {
			return raft.Part{}, errCopy
		}
		return raft.Part{Header: s}, nil
	case *peerpb.CopyChunk_Rows:
		return raft.Part{Rows: decodeRows(c.Rows)}, nil
	case *peerpb.CopyChunk_End:
		return raft.Part{Last: true}, nil
	}
	return raft.Part{}, errCopy
}

// soundRowsService serves sound rows to other members.
type soundRowsService struct {
	peerpb.UnimplementedHealingServer
	log *raft.Log
}

// SoundRows implements peerpb.HealingServer.
func (h soundRowsService) SoundRows(ctx context.Context, r *peerpb.SoundRowsRequest) (*peerpb.CopyRows, error) {
	rows, err := h.log.SoundRows(ctx, r.GetPositions())
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return encodeRows(rows), nil
}

// SoundRows is the optional method of raft.Network. It calls healing.SoundRows on another member.
func (c copier) SoundRows(ctx context.Context, from uint64, positions []int64) ([]sqlite.Row, error) {
	conn, err := c.Conn(from)
	if err != nil {
		return nil, err
	}
	rows, err := peerpb.NewHealingClient(conn).SoundRows(ctx, &peerpb.SoundRowsRequest{Positions: positions})
	return decodeRows(rows), err
}

func encodeRows(rows []sqlite.Row) *peerpb.CopyRows {
	out := make([]*peerpb.Row, len(rows))
	for i, r := range rows {
		out[i] = &peerpb.Row{
			Position: r.Position, Kind: uint32(r.Kind), Closes: r.Closing != nil, Closing: r.Closing, Meta: r.Meta, Value: r.Value, Damaged: r.Damaged,
		}
		if r.Checked {
			out[i].Checksums = new(r.Sums)
		}
	}
	return &peerpb.CopyRows{Rows: out}
}

func decodeRows(rows *peerpb.CopyRows) []sqlite.Row {
	out := make([]sqlite.Row, len(rows.GetRows()))
	for i, r := range rows.GetRows() {
		out[i] = sqlite.Row{
			Position: r.GetPosition(), Kind: uint8(r.GetKind()), Meta: r.GetMeta(), Value: r.GetValue(),
			Sums: r.GetChecksums(), Checked: r.Checksums != nil, Damaged: r.GetDamaged(),
		}
		if r.GetCloses() {
			out[i].Closing = r.GetClosing()
		}
	}
	return out
}
