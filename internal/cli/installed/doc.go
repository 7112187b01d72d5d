// Package installed knows where the settings and the files of an installed server are, and controls its systemd service. It also decides
// what the next start of that service would do. It knows no particular command. Package resolve decides when its settings count.
//
// There are two layouts. That of the package is in deploy/systemd and deploy/package. With --dir, one directory has everything, and the
// user runs the server.
//
//   - The settings are those with which the service would start now. systemd is asked for the unit, so drop-ins count. The files of
//     variables are read as systemd reads them. Package config then decides, so a configuration file turns the variables off.
//   - A unit that cannot be followed is refused. Nothing is guessed.
//   - Nothing comes from the caller's own variables.
//   - The machine is reached only through Program.Root, Program.Systemctl and Program.Journalctl. A Program without them has no package,
//     so a test cannot touch the machine on which it runs.
//
// A Layout keeps no state, and is safe for concurrent use.
package installed
