// Package fakesystemd stands in for a machine with Keelson's package: a temporary root directory, and a systemctl that runs the service
// as a function in the test's process. It never restarts a service, and has no sandbox.
//
//	m := fakesystemd.New(t, func(ctx context.Context, args, environ []string) int {
//		return cli.Run(ctx, &command.Program{Args: args, Environ: environ, Stdout: log, Stderr: log})
//	})
//	p := &command.Program{Root: m.Root, Systemctl: m.Systemctl}
package fakesystemd
