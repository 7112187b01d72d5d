package diagnose

import (
	"context"
	"errors"
	"net"
	"os"
	"syscall"

	"github.com/keelson-io/keelson/internal/status/remedy"
)

// connection explains an error of the network on the way to a service, such as "the database". It returns no plan for other errors.
func connection(service string, err error) (cause string, _ remedy.Plan) {
	address := service
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Addr != nil {
		address = op.Addr.String()
	}
	start, open := remedy.Do(remedy.StartOther(service)), remedy.Open(address, "this server").On(service)
	switch lookup, isLookup := errors.AsType[*net.DNSError](err); {
	case isLookup:
		return "DNS gives no address for " + lookup.Name, remedy.Do(remedy.Resolve(lookup.Name, "the address of "+service))
	case errors.Is(err, syscall.ECONNREFUSED):
		return address + " refuses the connection", start.OrIf("it is running", open.Noting("it must also listen at that address"))
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH):
		return "no route leads to " + address, start.OrIf("it is running", remedy.Correct("the route to "+address))
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, os.ErrDeadlineExceeded):
		return address + " does not respond", start.OrIf("it is running", open)
	}
	return "", nil
}
