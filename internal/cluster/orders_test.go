package cluster_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// order repeats an order until the server accepts it. A preview comes first: a server that obeyed that would refuse the order.
func order(t *testing.T, s *nt.Site, o datadir.Order, i int) {
	t.Helper()
	s.AwaitOrders(i)
	await.Success(t, "the preview", func(context.Context) error {
		_, err := o.Preview(nt.Patient(t), s.Dir[i])
		return err
	})
	await.Success(t, "the server to accept the order", func(context.Context) error { return o.Give(nt.Patient(t), s.Dir[i]) })
}

// refused repeats an order until the server refuses it for the given reason. The server must not accept it.
func refused(t *testing.T, s *nt.Site, o datadir.Order, i int, reason string) {
	t.Helper()
	s.AwaitOrders(i)
	await.Success(t, "the refusal "+reason, func(context.Context) error {
		switch err := o.Give(nt.Patient(t), s.Dir[i]); {
		case err == nil:
			return await.GiveUp(errors.New("the server has accepted the order"))
		case !strings.Contains(err.Error(), reason):
			return err
		}
		if _, err := o.Preview(nt.Patient(t), s.Dir[i]); err == nil || !strings.Contains(err.Error(), reason) {
			return errors.Join(errors.New("the preview lacks the refusal"), err)
		}
		return nil
	})
}
