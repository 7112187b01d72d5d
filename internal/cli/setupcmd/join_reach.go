package setupcmd

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/look"
	"github.com/keelson-io/keelson/internal/status/picture"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// checkReached asks a member to connect to this machine, before anything is changed. See "Joining" in internal/cluster/trust/DESIGN.md.
func (c *joinCommand) checkReached(ctx context.Context) error {
	var accepting sync.WaitGroup
	defer accepting.Wait()
	for _, address := range []string{c.at.listening().peerAddress(), c.at.listening().clientAddress()} {
		l, err := c.p.Machine.Net().Listen(ctx, new(net.ListenConfig), "tcp", address)
		if err != nil {
			return nil // checkPorts has judged that
		}
		defer l.Close()
		accepting.Go(func() { hangUpOnAll(l) })
	}
	view, err := c.newcomer.ProbePorts(ctx)
	if err != nil {
		return err
	}
	peer, client := picture.Joining(picture.DecodeView(view), look.Addresses(c.p.Machine))
	if client != nil {
		c.p.Note("Warning: " + c.explain(client) + "\nUntil then keelson status cannot ask this machine, and clients may not reach it either.")
	}
	if peer != nil {
		return fmt.Errorf("%s\nIf the members know this machine by another address, give that as --address.\n"+
			"Nothing was changed, so you can run the same command again", c.explain(peer))
	}
	return nil
}

func (c *joinCommand) explain(finding *health.Entry) string {
	// The address is the operator's choice here, so only the way that opens the port applies.
	open := remedy.Do(finding.Plan[len(finding.Plan)-1].Steps...)
	return finding.Text + ".\n" + strings.Join(open.Screen(c.self.Name, nil), "\n")
}

func hangUpOnAll(l net.Listener) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		conn.Close()
	}
}
