package cluster_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/selfmanage"
	"github.com/keelson-io/keelson/test/await"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

// order repeats an order until the server accepts it.
func order(t *testing.T, s *nt.Site, o selfmanage.Order, i int) {
	t.Helper()
	s.AwaitOrders(i)
	await.Success(t, "the server to accept the order", func(context.Context) error { return o.Give(nt.Patient(t), s.Dir[i]) })
}

// refused repeats an order until the server refuses it for the given reason. The server must not accept it.
func refused(t *testing.T, s *nt.Site, o selfmanage.Order, i int, reason string) {
	t.Helper()
	s.AwaitOrders(i)
	await.Success(t, "the refusal "+reason, func(context.Context) error {
		switch err := o.Give(nt.Patient(t), s.Dir[i]); {
		case err == nil:
			return await.GiveUp(errors.New("the server has accepted the order"))
		case !strings.Contains(err.Error(), reason):
			return err
		}
		return nil
	})
}
