//! What scripts and containers need: commands that can be repeated, any uid, and credentials that renew themselves.

use weft_tests::Cluster;

#[test]
fn commands_that_create_can_be_repeated_and_raced() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft volume create data; weft snapshot create data@first; weft backup init keys --key-file key
         while read -r command; do
             weft $command --if-not-exists & other=$!
             weft $command --if-not-exists; wait $other
             weft $command --if-not-exists --json | grep -q '\"existed\": true'
         done <<END
             volume create team --guarded
             volume clone data@first copy
             snapshot create data@second
             policy create risk --read g:risk --write g:risk
             tenant create lab
             stream create events
             user add anna --out -
END
         for round in 1 2; do
             weft backup init repository --key-file key --if-not-exists
             weft tier create cold $PWD/cold --key-file key --if-not-exists
         done",
    );

    admin.fails("weft volume create data", "already exists");
    admin.fails("weft volume create data --guarded --if-not-exists", "is not guarded");
    admin.fails("weft volume create data --at /elsewhere --if-not-exists", "is not attached at /elsewhere");
    admin.fails("weft volume clone data@first team --if-not-exists", "is no clone of data@first");
    admin.fails("weft snapshot create data@first --protect --if-not-exists", "is not protected");
    admin.fails(
        "weft snapshot create team@first; weft snapshot create data@first --with team --if-not-exists",
        "not taken together",
    );
    admin.run("for round in 1 2; do weft snapshot create data@both --with copy --if-not-exists; done");
    admin.fails("weft policy create risk --read g:risk --write g:risk --strict --if-not-exists", "is not strict");

    let config = cluster.nodes[0].config();
    let running = admin.with("CONFIG", config);
    running.run(
        r#"weft cluster join --config "$CONFIG" --peer 127.0.0.1:1 --token $(weft cluster token) --if-not-exists"#,
    );
    running.fails(r#"weft cluster init --config "$CONFIG" --name another --if-not-exists"#, "already");
}

#[test]
fn a_gateway_gets_its_credential_from_a_secret_and_renews_it() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "for name in gateway join; do printf '%s%032d' $name 0 > $name.secret; done
         weft cluster secret add gateway gateway.secret; weft cluster secret add join join.secret
         for round in 1 2; do weft cluster secret redeem gateway.secret --credential own; done

         weft user renew gateway --days 3 --out own --replace; cp own before
         weft gateway --credential own --s3 :0 & gateway=$!
         trap 'kill $gateway' EXIT
         timeout 120 sh -c 'while cmp -s own before; do sleep 0.1; done'
         test $(sed -n 's/# until //p' own) -gt $(date +%s -d '300 days')
         weft --credential own user whoami | grep 'user gateway'",
    );

    admin.fails("weft cluster secret redeem gateway.secret", "no credential of the same user");
    admin.fails("weft cluster secret redeem join.secret --credential other", "that is the join secret");
    admin.fails("weft cluster secret add admin gateway.secret", "is the gateway secret already");
    admin.fails(
        "printf %040d 1 > wrong; weft cluster secret redeem wrong --credential other",
        "does not know this secret",
    );
    admin.fails("weft user revoke gateway; weft cluster secret redeem gateway.secret --credential own", "is revoked");
}

#[test]
#[ignore = "system tier: needs root"]
fn a_process_with_any_uid_acts_as_a_default_user() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    // A user namespace gives the process another uid, and leaves it this one's files.
    admin.run(
        "weft volume create data; uid=$(weft user add anna --out anna --json | sed -n 's/.*\"uids\": \"\\(.*\\)\".*/\\1/p')
         anna() { unshare --map-user=1234 --map-group=1234 weft --credential anna \"$@\"; }
         echo rows | anna put -q - /data/file; anna cat /data/file; anna key create; anna model publish anna /data/model
         unshare --map-user=65534 --map-group=65534 weft --credential anna put -q anna /data/file
         weft stat /data/file --json | grep \"\\\"uid\\\": $uid\"",
    );
}
