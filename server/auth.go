package server

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// completeAuth creates the key that signs auth tokens, if a restored store has authentication enabled but lacks that key.
// Creating the key is a write, so it fails on a Raft follower.
func (n *Node) completeAuth(ctx context.Context) error {
	if ix := n.store.Index(); !ix.AuthEnabled() || len(ix.TokenKey()) > 0 {
		return nil
	}
	_, err := n.store.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), mvcc.NewEnableAuth(), 0)
	return err
}

var errOldServers = errors.New("authentication cannot be enabled while a server of an older version is there, which would show all keys to everybody: upgrade or stop")

// mayEnableAuth returns an error if another server of the store does not support authentication, or does not answer.
func (n *Node) mayEnableAuth(ctx context.Context) error {
	old, err := n.group.withoutAuth(ctx)
	if err != nil {
		return err
	}
	if len(old) > 0 {
		return fmt.Errorf("%w %s", errOldServers, strings.Join(old, ", "))
	}
	return nil
}

func (c *cluster) withoutAuth(ctx context.Context) (old []string, err error) {
	net := c.connections()
	self := c.self()
	for _, m := range c.node.store.Index().Members() {
		if m.ID == self.Member {
			continue
		}
		can, err := net.AsksForPasswords(ctx, m.ID)
		switch {
		case err != nil:
			return nil, fmt.Errorf("authentication can be enabled only while all members answer, but member %x does not: %s", m.ID, status.Convert(err).Message())
		case !can:
			old = append(old, fmt.Sprintf("member %x", m.ID))
		}
	}
	return old, nil
}

// abilitiesField is a protobuf field number that etcd's Member message does not use.
const abilitiesField = 51000

// abilities returns an extra protobuf field, which says that this server supports authentication. Older servers omit the field.
// The server appends the field to its encoded Member in the roster, the list of servers on a shared log.
func abilities() []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, abilitiesField, protowire.VarintType), 1)
}

// callerMessage converts a client's identity to the protobuf message that is sent to the leader with a forwarded request.
func callerMessage(c *mvcc.Caller) *peerpb.Caller {
	if c == nil {
		return nil
	}
	return &peerpb.Caller{User: c.User, Password: c.Password, LoginRevision: c.LoginRev}
}
