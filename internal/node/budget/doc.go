// Package budget bounds the memory of large answers, from before their values are read until their bytes are written.
//
// A call asks its Client for a Room, waits until the room is ready, builds its answer, and passes the bytes to Room.Hold. A Client
// stands for a gRPC connection (Budget.Credentials) or for an HTTP request that is relayed to gRPC (Budget.Relay).
//
//	room := b.ClientOf(ctx).Ask(size)
//	defer room.Done()
//	select {
//	case <-room.Ready():
//	case <-ctx.Done():
//		return ctx.Err()
//	}
//	return send(room.Hold(ctx, encode(read())))
//
// Invariants:
//
//	BU1  A room takes the size that was asked for until Done is called. It takes at least the size of its unsent bytes.
//	BU2  A waiting room is admitted if it fits into the budget, and into its connection's half of the budget. If no other admitted room
//	     is in the budget, or in that half, the size does not matter there. A room that is larger than the budget goes beside it, one
//	     at a time. So an answer of any size goes through, and its reader holds up only other such answers.
//	BU3  Connections take turns, and the rooms of one connection are admitted in order. A room that waits for the budget holds back all
//	     later ones, so it cannot starve. A room that waits for its connection's half, or to go beside the budget, holds back
//	     only that connection.
//	BU4  A call waits once, and holds no room while it waits. Bytes beyond the size that it asked for overdraw the budget. So admitted
//	     calls never wait for each other.
//	BU5  A client that has unsent bytes, and takes none of them, is cut off. That frees its rooms.
//	BU6  Stores that share a budget each use a Part: a budget of a quarter of the size, in which the rules above hold. Parts take turns
//	     as connections do. A part counts as at most its own size, so it takes four full parts to make a fifth wait.
//	     At most two parts at a time have an answer that is larger than the whole budget.
//
// The package knows nothing of what is sent. Everything is safe for concurrent use. One mutex guards a Budget with all its clients and
// rooms. A call that asks for no room never takes that mutex.
package budget
