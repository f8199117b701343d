<?xml version="1.0"?>
<ruleset name="Mizuya">
  <rule ref="Generic.PHP.Syntax"/>
  <rule ref="PSR12">
    <!-- The programs are scripts, which both declare and run code. -->
    <exclude name="PSR1.Files.SideEffects"/>
    <exclude name="PSR1.Classes.ClassDeclaration"/>
  </rule>
</ruleset>
