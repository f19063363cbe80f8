# Runs one unit of Valkey's suite against the server at a port, and prints one line for each test.
# Usage, in a copy of the checkout: tclsh unit.tcl PORT UNIT. README.md says what differs from Valkey's own runner.

namespace eval runner {
    lassign $::argv port unit
    set reply_timeout_ms 10000
}

set argv [list --host 127.0.0.1 --port $runner::port --durable --ignore-encoding --ignore-digest \
    --tags {-slow -needs:debug -needs:repl}]

# Loads the suite's helpers and options, without the part at the end that starts its own runner.
apply {{} {
    set file [open tests/test_helper.tcl]
    set text [read $file]
    close $file
    uplevel #0 [string range $text 0 [string last "\nif \{\$::client\}" $text]]
}}
set test_server_fd stdout
fconfigure stdout -buffering line

# The suite reports each result through this procedure.
proc send_data_packet {channel status text {elapsed 0}} {
    if {$status ni {ok err}} return
    # The suite cuts off the start of an error that is no assertion. The third line has all of it.
    lassign [split $text \n] name assertion exception
    if {$exception ne "" && [string range $exception 10 end] eq $assertion} {set text "$name\n$exception"}
    regsub -all {\(context: type \w+ (line \d+)[^\n]*} $text {(\1)} text
    puts "$status: [string range [regsub -all {[^ -~]+} $text { | }] 0 400]"
}

# A reply that never comes fails one test, and not the rest of the unit.
rename valkey::valkey_read_reply valkey::read_without_timeout
proc valkey::valkey_read_reply {id channel} {
    if {[chan pending input $channel] == 0} {
        set timer [after $::runner::reply_timeout_ms {set ::runner::readable 0}]
        fileevent $channel readable {set ::runner::readable 1}
        vwait ::runner::readable
        fileevent $channel readable {}
        after cancel $timer
        if {!$::runner::readable} {error "assertion:no reply in time"}
    }
    read_without_timeout $id $channel
}

# A test that fails does not clean up. Its blocked clients, unread messages, settings or open MULTI would fail the next tests.
rename test run_test
proc test {args} {
    if {$::servers eq {}} {tailcall run_test {*}$args}
    regexp {\d+$} [srv client] main
    set failed $::num_failed
    set newest $::valkey::id
    set modes [lmap mode {testing_resp3 readraw deferred} {lindex [array get ::valkey::$mode $main] 1}]
    uplevel 1 [list run_test {*}$args]
    if {$::num_failed > $failed} {catch {runner::clean_up $newest {*}$modes}}
}

# Disconnects the clients after number `newest`, discards unread replies, and restores the modes of the main client.
proc runner::clean_up {newest resp3 raw deferred} {
    regexp {\d+$} [srv client] main
    after 100
    foreach {id channel} [array get ::valkey::fd] {
        catch {fconfigure $channel -blocking 0; read $channel; fconfigure $channel -blocking 1}
        if {$id == $main} continue
        if {$id > $newest} {
            disconnect $id
        } elseif {!$::valkey::deferred($id)} {
            disconnect $id
            ::valkey::valkeyHandle$id select 9
        }
    }
    r deferred 0
    r readraw 0
    if {[catch {r ping} reply] || $reply ne "PONG"} {disconnect $main}
    r unwatch
    r client unpause
    catch {r script kill}
    catch {r config unset maxmemory maxmemory-policy lua-time-limit}
    after 100
    r select 9
    r hello [expr {$resp3 ? 3 : 2}]
    r readraw $raw
    r deferred $deferred
}

# The client connects again when it is used.
proc runner::disconnect {id} {
    catch {close $::valkey::fd($id)}
    set ::valkey::fd($id) {}
}

# An error in the setup of a group of tests ends only this group.
rename start_server start_group
proc start_server {args} {
    # The first group of each ACL unit changes users, so the suite keeps it away from outside servers.
    if {[lindex $args 0] eq {tags {"acl external:skip"}}} {lset args 0 {tags acl}}
    set outer [list $::tags [llength $::servers]]
    if {[catch {uplevel 1 [list start_group {*}$args]} error]} {puts "err: setup of a group: $error"}
    lassign $outer ::tags depth
    set ::servers [lrange $::servers 0 $depth-1]
}

execute_test_file $runner::unit
